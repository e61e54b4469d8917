use postrider_core::{Error, ErrorKind, Result};

const DEFAULT: &str = "postrider";

/// PostgreSQL truncates longer names, so that two of them could mean the same schema.
const MAX_BYTES: usize = 63;

/// The name of the schema with the tables. It has no characters that end an identifier or a string in SQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schema {
    name: String,
    /// The name for which SQL is written.
    default: &'static str,
}

impl Default for Schema {
    fn default() -> Self {
        Self { name: DEFAULT.to_owned(), default: DEFAULT }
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
            return Ok(Self { name: name.to_owned(), default: DEFAULT });
        };
        Err(Error::new(ErrorKind::Invalid, "connect", reason))
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The name, unless it is the default.
    #[must_use]
    pub fn custom_name(&self) -> Option<&str> {
        (self.name != self.default).then_some(&self.name)
    }

    /// Returns the schema of the broker beside this one of a store. Its SQL is written for `postrider_broker`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the name becomes too long or reserved.
    pub fn of_broker(&self) -> Result<Self> {
        let name = format!("{}_broker", self.name);
        if name.len() > MAX_BYTES {
            let reason =
                "`schema` can have at most 56 characters, because the broker appends `_broker`";
            return Err(Error::new(ErrorKind::Invalid, "connect", reason));
        }
        Ok(Self { default: "postrider_broker", ..Self::new(&name)? })
    }

    /// Returns the name of the store's schema beside this one of a broker, for SQL that is still to be [rewritten](Self::rewrite).
    #[doc(hidden)]
    #[must_use]
    pub fn store_identifier(&self) -> String {
        // With an escaped `_`, it cannot contain the name that is rewritten.
        let name = self.name.strip_suffix("_broker").unwrap_or(&self.name);
        format!("U&\"{}\"", name.replace('_', "\\005F"))
    }

    /// Converts SQL for the schema `postrider` into SQL for the default of this kind of schema.
    pub(crate) fn adopt(&self, sql: &str) -> String {
        sql.replace(DEFAULT, self.default)
    }

    /// Rewrites SQL for the default schema: its qualified names, and the string `'postrider'`, from which locks derive.
    /// Other strings, such as kinds of items, stay.
    pub fn rewrite(&self, sql: &str) -> String {
        if self.name == self.default {
            return sql.to_owned();
        }
        let mut parts = sql.split(self.default);
        let mut rewritten = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let is_in_json = rewritten.ends_with('"') && part.starts_with('.');
            match (rewritten.ends_with('\'') || is_in_json, part.starts_with('\'')) {
                (true, true) => rewritten.push_str(&self.name),
                (true, false) => rewritten.push_str(self.default),
                // The name may be a keyword.
                (false, _) => rewritten.extend(["\"", &self.name, "\""]),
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
        let path = r#"changes @? '$.items[*] ? (@.kind == "postrider.task")'"#;
        assert_eq!(Schema::new("billing").unwrap().rewrite(path), path);
    }

    #[test]
    fn refuses_names_that_are_not_plain() {
        for name in ["", "a\"b", "a'b", "a$$", "a b", "a.b", "A", "ä", "pg_temp", &"a".repeat(64)]
        {
            assert_eq!(Schema::new(name).unwrap_err().kind(), ErrorKind::Invalid, "{name}");
        }
    }
}
