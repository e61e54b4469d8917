//! Compiles the programs in `mistakes/`. Each line with `//~ text` must cause an error that contains the text.
//!
//! This calls rustc with the library that Cargo has built. `trybuild` would build all dependencies a second time.

use std::{env, fs, path::Path, process::Command};

fn check(name: &str) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/app/mistakes").join(name);
    let (executable, output) = (env::current_exe().unwrap(), tempfile::tempdir().unwrap());
    let libraries = executable.parent().unwrap();
    let files = fs::read_dir(libraries).unwrap().flatten().filter(|file| {
        file.file_name().to_string_lossy().starts_with("libpostrider-")
            && file.path().extension() == Some("rlib".as_ref())
    });
    // There is one for each set of features.
    let library =
        files.max_by_key(|file| file.metadata().unwrap().modified().unwrap()).unwrap().path();
    let compiled = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()))
        // The compiler hangs with the library of faketime.
        .env_remove("LD_PRELOAD")
        .args(["--edition=2024", "--emit=obj", "--cap-lints=allow", "--color=never"])
        .arg(format!("--extern=postrider={}", library.display()))
        .arg(format!("-Ldependency={}", libraries.display()))
        .arg("--out-dir")
        .args([output.path(), &source])
        .output()
        .unwrap();
    let errors = String::from_utf8(compiled.stderr).unwrap();
    // The errors quote the program, with its expectations.
    let errors =
        errors.lines().filter_map(|line| line.split("//~").next()).collect::<Vec<_>>().join("\n");
    assert!(!compiled.status.success());
    for (number, line) in (1..).zip(fs::read_to_string(&source).unwrap().lines()) {
        let Some((_, remedy)) = line.split_once("//~ ") else { continue };
        let first =
            errors.split("\nerror").find(|error| error.contains(&format!("{name}:{number}:")));
        assert!(
            first.is_some_and(|error| error.contains(remedy)),
            "line {number}: {}",
            first.unwrap_or(&errors)
        );
    }
}

#[test]
fn mistakes_in_handlers_name_their_remedy() {
    check("handlers.rs");
}

#[test]
fn mistakes_in_attributes_name_their_remedy() {
    check("attributes.rs");
}

#[test]
fn contradictions_of_a_declaration_name_their_remedy() {
    check("contradictions.rs");
}
