//! Writes each example into a module of the test executable. `main.rs` has the rules.

mod markdown;

use std::{env, fs, path::PathBuf};

use markdown::Example;

const ADDITION: &str = "// Add to the first example.\n";

fn main() {
    println!("cargo::rerun-if-changed=..");
    println!("cargo::rerun-if-changed=../../README.md");
    let mut modules = String::new();
    for path in markdown::tested_pages() {
        let name = path.file_stem().expect("a file").to_string_lossy().to_lowercase();
        let page = fs::read_to_string(&path).expect("a readable page");
        // A test reports invalid pages, so that they do not break `cargo build`.
        let examples = markdown::examples(&page).unwrap_or_default();
        modules += &modules_of_page(&name.replace('-', "_"), &examples);
    }
    write("examples.rs", &modules);
}

fn modules_of_page(page: &str, examples: &[Example]) -> String {
    let Some(first) = examples.first() else { return String::new() };
    let mut modules = String::new();
    let mut combined = vec![first];
    for example in examples {
        let name = format!("{page}_line_{}", example.line);
        let runs_main = !example.no_run && example.code.contains("fn main(");
        if example.code.trim_start().starts_with(ADDITION) {
            modules += &module(&name, &[first, example], runs_main);
            combined.push(example);
        } else {
            modules += &module(&name, &[example], runs_main);
        }
    }
    if combined.len() > 2 {
        modules += &module(&format!("{page}_combined"), &combined, false);
    }
    modules
}

/// Writes the file of a module, and returns its declaration.
fn module(name: &str, parts: &[&Example], runs_main: bool) -> String {
    let mut code = String::new();
    for part in parts {
        // With this padding, errors and panics have the line numbers of the page.
        code += &"\n".repeat(part.line.saturating_sub(code.lines().count()));
        code += &part.code;
    }
    if runs_main {
        code += "#[test] fn main_succeeds() { crate::run_alone(module_path!(), main); }\n";
    }
    let path = write(&format!("{name}.rs"), &code);
    format!("#[path = {path:?}] mod {name};\n")
}

fn write(file: &str, code: &str) -> PathBuf {
    let path = PathBuf::from(env::var_os("OUT_DIR").expect("set by cargo")).join(file);
    fs::write(&path, code).expect("a writable build folder");
    path
}
