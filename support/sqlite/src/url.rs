//! Reads URLs as sqlx does, so that one `DATABASE_URL` serves both.

use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use postrider_core::{Error, ErrorKind, Escaped, Result, connection::parse_seconds};

struct Url<'a> {
    path: &'a str,
    must_exist: bool,
}

/// Returns the path of `sqlite:PATH` or `sqlite://PATH` as it is written. To open it, use [`file_of`].
pub fn path_of(url: &str) -> Result<&Path> {
    parse(url).map(|it| Path::new(it.path))
}

/// Returns the file of a URL, with escapes such as `%20` decoded.
///
/// If a file or its folder has the escapes in its name, it is preferred, because an existing database can have such a name.
pub fn file_of(url: &str) -> Result<PathBuf> {
    let Url { path, must_exist } = parse(url)?;
    let decoded = percent_decode_str(path).decode_utf8().ok().filter(|it| !it.contains('\0'));
    let written = Path::new(path);
    let file = match decoded.as_deref().map(Path::new).filter(|it| *it != written) {
        Some(decoded) if written.exists() => {
            tracing::warn!(
                file = %Escaped(written.display()), in_sqlx = %Escaped(decoded.display()),
                "the URL names another file in sqlx; write %25 for each % of this one"
            );
            written
        }
        Some(decoded) if has_folder(decoded) || !has_folder(written) => decoded,
        _ => written,
    };
    if must_exist && !file.exists() {
        let reason = format!("'{}' does not exist; to create it, write mode=rwc", file.display());
        return Err(invalid(reason));
    }
    Ok(file.to_owned())
}

fn has_folder(file: &Path) -> bool {
    file.parent().is_none_or(|it| it.as_os_str().is_empty() || it.is_dir())
}

fn parse(url: &str) -> Result<Url<'_>> {
    let rest = url.split_once(':').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("sqlite"));
    let rest = rest.unwrap_or_default().1;
    let rest = rest.strip_prefix("//").unwrap_or(rest);
    let (path, options) = rest.split_once('?').unwrap_or((rest, ""));
    if path.is_empty() {
        return Err(invalid("write sqlite: and the path of a file".to_owned()));
    }
    let mut must_exist = false;
    for option in options.split('&').filter(|it| !it.is_empty()) {
        match option.split_once('=').unwrap_or((option, "")) {
            ("mode", mode @ ("rw" | "rwc")) => must_exist = mode == "rw",
            // These concern only the connections of sqlx.
            ("cache", "private" | "shared") | ("immutable", "false" | "0") => {}
            // The URL of every broker takes it, but it means nothing for a file.
            (name @ "wait_for_broker", value) if parse_seconds(name, value).is_ok() => {}
            ("mode" | "immutable" | "vfs", _) => {
                let why = "Postrider must write to an ordinary file";
                return Err(invalid(format!("cannot use '{option}': {why}")));
            }
            (name, _) => {
                let known =
                    "mode=rwc, mode=rw, cache=private, cache=shared and wait_for_broker=SECONDS";
                return Err(invalid(format!("cannot use the option '{name}'; there are {known}")));
            }
        }
    }
    Ok(Url { path, must_exist })
}

fn invalid(reason: String) -> Error {
    Error::new(ErrorKind::Invalid, "open", reason)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn reads_the_urls_of_sqlx() {
        for url in [
            "sqlite:a b.db",
            "SQLite://a%20b.db",
            "sqlite:a b.db?wait_for_broker=60",
            "sqlite://a%20b.db?mode=rwc&cache=private&immutable=false",
        ] {
            assert_eq!(file_of(url).unwrap(), Path::new("a b.db"), "{url}");
        }
        for name in ["100%.db", "%ff.db", "%00.db"] {
            assert_eq!(file_of(&format!("sqlite:{name}")).unwrap(), Path::new(name));
        }
    }

    #[test]
    fn names_what_it_refuses() {
        for (url, reason) in [
            ("sqlite:", "the path of a file"),
            ("shop.db", "the path of a file"),
            ("file:shop.db", "the path of a file"),
            ("sqlite:shop.db?mode=ro", "'mode=ro'"),
            ("sqlite:shop.db?mode=memory", "'mode=memory'"),
            ("sqlite:shop.db?mode=rwc&immutable=true", "'immutable=true'"),
            ("sqlite:shop.db?journal=wal", "'journal'"),
            ("sqlite:shop.db?mode=rw", "does not exist"),
        ] {
            let error = file_of(url).unwrap_err();
            assert!(
                error.kind() == ErrorKind::Invalid && error.message().contains(reason),
                "{error}"
            );
        }
    }

    #[test]
    fn finds_files_and_folders_with_escapes_in_their_names() {
        let folder = tempfile::tempdir().unwrap();
        let [file, inner] = ["a%20b.db", "c%20d/new.db"].map(|name| folder.path().join(name));
        fs::write(&file, "").unwrap();
        fs::write(folder.path().join("a b.db"), "").unwrap();
        fs::create_dir(inner.parent().unwrap()).unwrap();
        for path in [file, inner] {
            assert_eq!(file_of(&format!("sqlite:{}", path.display())).unwrap(), path);
        }
    }
}
