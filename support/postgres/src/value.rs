use std::{error::Error, fmt};

use bytes::BytesMut;
use chrono::{DateTime, Utc};
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use uuid::Uuid;

/// A parameter of a statement. With its type, the statement need not be prepared first.
pub trait Value: ToSql + Sync {
    /// Its type in PostgreSQL.
    fn sql_type(&self) -> Type;
}

trait Element: ToSql + Sync {
    const TYPE: Type;
    const ARRAY: Type;
}

macro_rules! elements {
    ($($rust:ty: $sql:ident, $array:ident;)*) => {$(
        impl Element for $rust {
            const TYPE: Type = Type::$sql;
            const ARRAY: Type = Type::$array;
        }
    )*};
}

elements! {
    bool: BOOL, BOOL_ARRAY;
    i32: INT4, INT4_ARRAY;
    i64: INT8, INT8_ARRAY;
    f64: FLOAT8, FLOAT8_ARRAY;
    &str: TEXT, TEXT_ARRAY;
    String: TEXT, TEXT_ARRAY;
    &[u8]: BYTEA, BYTEA_ARRAY;
    Uuid: UUID, UUID_ARRAY;
    DateTime<Utc>: TIMESTAMPTZ, TIMESTAMPTZ_ARRAY;
}

impl<T: Element> Element for Option<T> {
    const TYPE: Type = T::TYPE;
    const ARRAY: Type = T::ARRAY;
}

impl<T: Element> Value for T {
    fn sql_type(&self) -> Type {
        T::TYPE
    }
}

impl<T: Element> Value for Vec<T> {
    fn sql_type(&self) -> Type {
        T::ARRAY
    }
}

/// A value that shows only its type, because the driver logs all parameters at the level `debug`.
pub(crate) struct Unlogged<'a>(pub(crate) &'a dyn Value);

impl fmt::Debug for Unlogged<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{}>", self.0.sql_type())
    }
}

impl ToSql for Unlogged<'_> {
    fn to_sql(
        &self,
        ty: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        self.0.to_sql_checked(ty, out)
    }

    /// The value checks the type itself.
    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
