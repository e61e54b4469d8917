use std::{fs, path::Path, process::Command};

use crate::{fail, run};

const CLONE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
fn creates_a_service_that_cargo_accepts() {
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("billing");
    let path = folder.to_str().unwrap();
    let output = run(&["new", path]);
    assert!(output.starts_with(&format!("created {path}\n")), "{output}");
    assert!(fail(1, &["new", path]).contains("cannot create the folder"));

    let read = |file: &str| fs::read_to_string(folder.join(file)).unwrap();
    assert!(read("src/main.rs").contains("post.service(\"billing\")"));
    assert!(read("Dockerfile").ends_with("CMD [\"billing\"]\n"));
    assert!(read("Cargo.toml").contains("[profile.dev.package.\"*\"]\ndebug = false"));
    // With the versions of this workspace, which are available offline.
    fs::copy(Path::new(CLONE).join("Cargo.lock"), folder.join("Cargo.lock")).unwrap();
    let cargo = ["tree", "--offline", "--all-features"];
    let mut command = Command::new(env!("CARGO"));
    // The compiler hangs with the library of faketime.
    let output =
        command.env_remove("LD_PRELOAD").args(cargo).current_dir(&folder).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let tree = String::from_utf8(output.stdout).unwrap();
    assert!(tree.starts_with("billing v0.1.0") && tree.contains("── postrider v"), "{tree}");
    assert!(tree.contains("── tokio-rustls v"), "amqps:// needs it: {tree}");
    assert!(tree.contains("── postrider-transport-postgres v"), "{tree}");
    for file in [".gitignore", ".dockerignore"] {
        assert!(read(file).lines().any(|line| line == ".env"), "{file}");
    }
}

#[test]
fn depends_on_a_clone_beside_it_by_a_relative_path() {
    let parent = tempfile::tempdir().unwrap();
    let clone = parent.path().join("clone");
    fs::create_dir_all(clone.join("postrider")).unwrap();
    let [folder, clone] =
        [parent.path().join("billing"), clone].map(|path| path.display().to_string());
    let error = fail(1, &["new", &folder, "--postrider", &clone]);
    assert!(error.contains("is not a clone of Postrider"), "{error}");
    fs::write(format!("{clone}/postrider/Cargo.toml"), "").unwrap();
    run(&["new", &folder, "--postrider", &clone]);
    let read = |file: &str| fs::read_to_string(format!("{folder}/{file}")).unwrap();
    assert!(read("Cargo.toml").contains("postrider = { path = \"../clone/postrider\", "));
    let dockerfile = read("Dockerfile");
    assert!(dockerfile.contains("--build-context postrider=../clone "), "{dockerfile}");
    assert!(dockerfile.contains("COPY --from=postrider . ../clone\n"), "{dockerfile}");
}

#[test]
fn creates_services_beside_the_clone_and_not_inside() {
    let parent = tempfile::tempdir().unwrap();
    let clone = parent.path().join("clone");
    fs::create_dir_all(clone.join("postrider")).unwrap();
    fs::write(clone.join("postrider/Cargo.toml"), "").unwrap();
    let new = |folder| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_postrider"));
        command.args(["new", folder, "--postrider", "."]).current_dir(&clone).output().unwrap()
    };
    assert!(new("../billing").status.success());
    assert!(parent.path().join("billing/src/main.rs").is_file());
    let refused = new("billing");
    assert!(String::from_utf8(refused.stderr).unwrap().contains("outside of the clone"));
}

#[test]
fn rejects_names_that_cargo_does_not_accept() {
    for name in ["7", "Billing", "my service", "..", "build"] {
        assert!(fail(1, &["new", name]).contains("the name of a service"), "{name}");
    }
}

#[test]
fn the_template_is_the_quickstart() {
    let files =
        [("Cargo.toml", "manifest.toml"), ("Dockerfile", "Dockerfile"), ("src/main.rs", "main.rs")];
    for (original, copy) in files {
        let [original, copy] =
            [format!("examples/quickstart/{original}"), format!("cli/template/{copy}")];
        let read = |file: &str| fs::read_to_string(Path::new(CLONE).join(file)).unwrap();
        assert!(read(&original) == read(&copy), "copy {original} to {copy}");
    }
}

#[test]
fn depends_on_a_git_repository() {
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("billing").display().to_string();
    for (url, reason) in [("git@example.org:a", "needs a URL"), ("file:///a\" }", "a quote")] {
        assert!(fail(1, &["new", &folder, "--git", url]).contains(reason), "{url}");
    }
    run(&["new", &folder, "--git", "file:///quickstart"]);
    let read = |file: &str| fs::read_to_string(format!("{folder}/{file}")).unwrap();
    assert!(read("Cargo.toml").contains("postrider = { git = \"file:///quickstart\", "));
    assert!(!read("Dockerfile").contains("postrider"), "{}", read("Dockerfile"));
}
