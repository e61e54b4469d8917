//! Writes each example into a module of the test executable. `main.rs` has the rules.

mod markdown;

use std::{env, fs, path::PathBuf};

use markdown::Example;

const ADDITION: &str = "// Add to the first example.\n";

/// The steps of the tutorial, in their order.
const TUTORIAL: [&str; 5] =
    ["tutorial_task", "tutorial_transaction", "tutorial_event", "tutorial_saga", "tutorial_deploy"];

fn main() {
    println!("cargo::rerun-if-changed=..");
    println!("cargo::rerun-if-changed=../../README.md");
    let mut modules = modules_of_tutorial();
    for path in markdown::tested_pages() {
        let name = path.file_stem().expect("a file").to_string_lossy().to_lowercase();
        if TUTORIAL.contains(&&*name) {
            continue;
        }
        let page = fs::read_to_string(&path).expect("a readable page");
        // A test reports invalid pages, so that they do not break `cargo build`.
        let mut examples = markdown::examples(&page).unwrap_or_default();
        examples.retain(|example| example.excerpt().is_none());
        modules += &modules_of_page(&name.replace('-', "_"), &examples);
    }
    write("examples.rs", &modules);
}

/// Each step is the program as a reader has it then: a function replaces an earlier one with its name.
fn modules_of_tutorial() -> String {
    let function = |item: &str| Some(item.split_once("fn ")?.1.split_once('(')?.0.to_owned());
    let (mut items, mut modules) = (Vec::<String>::new(), String::new());
    for name in TUTORIAL {
        let page = markdown::repository().join(format!("docs/{name}.md"));
        let page = fs::read_to_string(page).expect("a readable page");
        for example in markdown::examples(&page).unwrap_or_default() {
            for item in example.code.replace("\n\n ", "\n ").split("\n\n") {
                items.retain(|old| function(old).is_none() || function(old) != function(item));
                items.push(item.to_owned());
            }
        }
        let test = format!("crate::tutorial::run_step(module_path!(), main, {page:?});");
        let code = format!("{}\n#[test] fn answers_as_shown() {{ {test} }}\n", items.join("\n"));
        let code = with_failing_sagas(name, &code).unwrap_or(code);
        modules += &format!("#[path = {:?}] mod {name};\n", write(&format!("{name}.rs"), &code));
    }
    modules
}

fn modules_of_page(page: &str, examples: &[Example]) -> String {
    let Some(first) = examples.first() else { return String::new() };
    // Other tests can call what the first example makes public.
    let mut modules =
        format!("#[allow(unused_imports)] pub(crate) use {page}_line_{} as {page};\n", first.line);
    let mut combined = vec![first];
    for example in examples {
        let name = format!("{page}_line_{}", example.line);
        let runs_main = !example.no_run && example.code.contains("fn main(");
        if example.code.trim_start().starts_with(ADDITION) {
            modules += &module(&name, joined(&[first, example]), runs_main);
            combined.push(example);
        } else {
            modules += &module(&name, joined(&[example]), runs_main);
        }
    }
    let (name, code) = (format!("{page}_combined"), joined(&combined));
    if let Some(code) = with_failing_sagas(page, &code).or((combined.len() > 2).then_some(code)) {
        modules += &module(&name, code, false);
    }
    modules
}

/// Appends the page's file in `saga_failures`, if it has one.
fn with_failing_sagas(page: &str, code: &str) -> Option<String> {
    let path = markdown::repository().join(format!("docs/tests/saga_failures/{page}.rs"));
    let tests = fs::read_to_string(&path).ok()?;
    let names = tests.lines().filter_map(|line| line.strip_prefix("async fn ")?.split_once('('));
    let code = names.fold(code.to_owned(), |code, (name, _)| {
        code.replace(&format!("fn {name}("), &format!("fn shown_{name}("))
    });
    Some(format!("{code}\ninclude!({path:?});\n"))
}

fn joined(parts: &[&Example]) -> String {
    let mut code = String::new();
    for part in parts {
        // With this padding, errors and panics have the line numbers of the page.
        code += &"\n".repeat(part.line.saturating_sub(code.lines().count()));
        code += &part.code;
    }
    code
}

/// Writes the file of a module, and returns its declaration.
fn module(name: &str, mut code: String, runs_main: bool) -> String {
    if runs_main {
        code += "#[test] fn main_succeeds() { crate::run_alone(module_path!(), main); }\n";
    }
    let path = write(&format!("{name}.rs"), &code);
    format!("#[path = {path:?}] pub(crate) mod {name};\n")
}

fn write(file: &str, code: &str) -> PathBuf {
    let path = PathBuf::from(env::var_os("OUT_DIR").expect("set by cargo")).join(file);
    fs::write(&path, code).expect("a writable build folder");
    path
}
