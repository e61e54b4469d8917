//! Checks that each module of this crate imports only modules of lower layers, so that there are no import cycles.

use std::{fs, path::Path};

/// The modules of the crate, from the lowest layer to the highest.
const LAYERS: [&[&str]; 11] = [
    &["background", "codec"],
    &["message", "store"],
    &["error", "io", "sealed", "telemetry", "version"],
    &["consumer", "idempotency"],
    &["dead_letters", "decoder", "middleware"],
    &["config", "discovery", "pubsub", "rpc", "streaming", "work_queue"],
    &["outbox"],
    &["cqrs", "event_sourcing", "routing", "saga"],
    &["schedule"],
    &["service"],
    &["operations", "upgrade"],
];

/// The modules of `saga`, from the lowest to the highest.
const SAGA_LAYERS: [&str; 7] =
    ["format", "function", "steps", "engine", "client", "inbox", "worker"];

#[test]
fn modules_import_only_lower_layers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut violations = Vec::new();
    check_directory(&root, &root, &mut violations);
    assert!(violations.is_empty(), "forbidden imports:\n{}", violations.join("\n"));
}

fn check_directory(root: &Path, directory: &Path, violations: &mut Vec<String>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            check_directory(root, &path, violations);
        } else if path.extension().is_some_and(|extension| extension == "rs")
            && !path.ends_with("tests.rs")
        {
            check_file(
                path.strip_prefix(root).unwrap(),
                &fs::read_to_string(&path).unwrap(),
                violations,
            );
        }
    }
}

fn check_file(path: &Path, source: &str, violations: &mut Vec<String>) {
    let module = path.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
    if module == "lib" {
        return;
    }
    let file = path.display();
    let Some(own) = layer_of(module) else {
        violations.push(format!("src/{file}: module '{module}' has no layer; add it to LAYERS"));
        return;
    };
    if module == "saga" {
        check_saga_file(path, source, violations);
    }
    for (line, import) in imports(source, "crate::") {
        let reason = match layer_of(&import) {
            _ if import == module => continue,
            Some(layer) if layer < own => continue,
            Some(layer) => {
                format!("'{module}' is in layer {}, '{import}' in layer {}", own + 1, layer + 1)
            }
            None => "import it from its module, not from the crate root".to_owned(),
        };
        violations.push(format!("src/{file}:{line}: crate::{import}: {reason}"));
    }
}

fn check_saga_file(path: &Path, source: &str, violations: &mut Vec<String>) {
    let (file, folder) = (path.display(), path.iter().nth(1).unwrap());
    if folder == "mod.rs" {
        return;
    }
    let Some(own) = SAGA_LAYERS.iter().position(|layer| folder == *layer) else {
        violations.push(format!("src/{file}: move it into a module of SAGA_LAYERS"));
        return;
    };
    // The number of times that `super` leads from this file to `saga`.
    let depth = path.iter().count() - 1 - usize::from(path.ends_with("mod.rs"));
    let relative = imports(source, &"super::".repeat(depth));
    for (line, import) in imports(source, "saga::").into_iter().chain(relative) {
        let reason = match SAGA_LAYERS.iter().position(|layer| *layer == import) {
            Some(layer) if layer <= own => continue,
            Some(_) => "it is in a higher layer",
            None => "import it from its module, not from `saga`",
        };
        violations.push(format!("src/{file}:{line}: saga::{import}: {reason}"));
    }
}

fn layer_of(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&module))
}

/// Returns the segment that follows `root` in each path before the test module, with its line number.
fn imports(source: &str, root: &str) -> Vec<(usize, String)> {
    let source = source.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let code: Vec<_> =
        source.lines().map(|line| line.split("//").next().unwrap_or_default()).collect();
    // The paths of an exported macro are resolved in the crate that uses it.
    let code = code.join("\n").replace("$crate::", "");
    let mut found = Vec::new();
    for (start, path) in code.match_indices(root) {
        // The end of another name, or a path in a message.
        if code[..start].ends_with(|c: char| c.is_alphanumeric() || "_`".contains(c)) {
            continue;
        }
        let rest = &code[start + path.len()..];
        let starts = if rest.starts_with('{') { group_items(rest) } else { vec![0] };
        for item in starts {
            let name = rest[item..].split(|c: char| !c.is_alphanumeric() && c != '_').next();
            let line = code[..start + path.len() + item].lines().count();
            found.extend(name.filter(|name| !name.is_empty()).map(|name| (line, name.to_owned())));
        }
    }
    found
}

/// Returns where the items of a `use` group begin, without those of groups within it.
fn group_items(group: &str) -> Vec<usize> {
    let (mut depth, mut is_start, mut starts) = (0, false, Vec::new());
    for (at, character) in group.char_indices() {
        match character {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            break;
        }
        if depth == 1 && matches!(character, '{' | ',') {
            is_start = true;
        } else if is_start && !character.is_whitespace() {
            is_start = false;
            starts.push(at);
        }
    }
    starts
}

#[test]
fn finds_imports_in_groups_and_paths() {
    let source = "use crate::{\n    a::{b, c},\n    d,\n};\n// crate::comment\nfn f() { crate::e::g() }\n\
                  #[cfg(test)]\nmod tests { use crate::h; }";
    let found = imports(source, "crate::");
    let found: Vec<_> = found.iter().map(|(line, name)| (*line, name.as_str())).collect();
    assert_eq!(found, [(2, "a"), (3, "d"), (6, "e")]);
}

#[test]
fn finds_upward_imports_in_sagas() {
    let mut violations = Vec::new();
    let source = "use crate::saga::{format::A, worker::B, C};\nuse super::super::client::D;\nuse super::open_saga::E;";
    check_saga_file(Path::new("saga/engine/a.rs"), source, &mut violations);
    let imports: Vec<_> = violations.iter().map(|it| it.split(": ").nth(1).unwrap()).collect();
    assert_eq!(imports, ["saga::worker", "saga::C", "saga::client"]);
}
