use postrider_core::{Error, ErrorKind, Result};

const DEFAULT: &str = "postrider";

/// PostgreSQL truncates longer names, so that two of them could mean the same schema.
const MAX_BYTES: usize = 63;

/// The name of the schema with the tables. It has no characters that end an identifier or a string in SQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schema(String);

impl Default for Schema {
    fn default() -> Self {
        Self(DEFAULT.to_owned())
    }
}

impl Schema {
    pub(crate) fn new(name: &str) -> Result<Self> {
        let is_plain = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
        let reason = if !(1..=MAX_BYTES).contains(&name.len()) || !name.bytes().all(is_plain) {
            "`schema` must have 1 to 63 characters, each a-z, 0-9, _ or -"
        } else if name.starts_with("pg_") || name == "information_schema" {
            "PostgreSQL reserves the name in `schema`; choose another one"
        } else {
            return Ok(Self(name.to_owned()));
        };
        Err(Error::new(ErrorKind::Invalid, "connect", reason))
    }

    /// Rewrites SQL for the default schema: its qualified names, and the string `'postrider'`, from which locks derive.
    /// Other strings, such as kinds of items, stay.
    pub fn rewrite(&self, sql: &str) -> String {
        if self.0 == DEFAULT {
            return sql.to_owned();
        }
        let mut parts = sql.split(DEFAULT);
        let mut rewritten = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            match (rewritten.ends_with('\''), part.starts_with('\'')) {
                (true, true) => rewritten.push_str(&self.0),
                (true, false) => rewritten.push_str(DEFAULT),
                // The name may be a keyword.
                (false, _) => rewritten.extend(["\"", &self.0, "\""]),
            }
            rewritten.push_str(part);
        }
        rewritten
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrites_names_and_locks_but_not_kinds() {
        let sql = "select hashtext('postrider') from postrider.items where kind = 'postrider.lock'";
        assert_eq!(Schema::default().rewrite(sql), sql);
        assert_eq!(
            Schema::new("postrider-2").unwrap().rewrite(sql),
            r#"select hashtext('postrider-2') from "postrider-2".items where kind = 'postrider.lock'"#
        );
    }

    #[test]
    fn refuses_names_that_are_not_plain() {
        for name in ["", "a\"b", "a'b", "a$$", "a b", "a.b", "A", "ä", "pg_temp", &"a".repeat(64)]
        {
            assert_eq!(Schema::new(name).unwrap_err().kind(), ErrorKind::Invalid, "{name}");
        }
    }
}
