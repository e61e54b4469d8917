use std::path::Path;

use postrider_core::{Error, ErrorKind, Result, connection::parse_seconds};

/// Returns the file of `sqlite:PATH` or `sqlite://PATH`.
///
/// Every broker's URL takes `wait_for_broker`, which means nothing for a file.
pub fn path_of(url: &str) -> Result<&Path> {
    let invalid = |reason| Err(Error::new(ErrorKind::Invalid, "open", reason));
    let rest = url.split_once(':').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("sqlite"));
    let rest = rest.unwrap_or_default().1;
    let rest = rest.strip_prefix("//").unwrap_or(rest);
    let (path, options) = rest.split_once('?').map_or((rest, None), |(path, it)| (path, Some(it)));
    let is_wait = |option: &str| {
        option.split_once('=').is_some_and(|(name, value)| {
            name == "wait_for_broker" && parse_seconds(name, value).is_ok()
        })
    };
    if path.is_empty() || !options.is_none_or(is_wait) {
        return invalid("write sqlite: and the path of a file. There are no options");
    }
    Ok(Path::new(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_paths_and_refuses_options() {
        for url in ["sqlite:a b.db", "SQLite://a b.db", "sqlite:a b.db?wait_for_broker=60"] {
            assert_eq!(path_of(url).unwrap(), Path::new("a b.db"), "{url}");
        }
        for url in ["sqlite:", "shop.db", "file:shop.db", "sqlite:shop.db?mode=rwc"] {
            assert_eq!(path_of(url).unwrap_err().kind(), ErrorKind::Invalid, "{url}");
        }
    }
}
