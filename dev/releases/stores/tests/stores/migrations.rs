//! The rules for migration scripts.

use postrider::{postgres, sqlite, transport_postgres, transport_sqlite};

// The BLAKE3 hashes of the released scripts. Only append: databases that have applied a script never receive an edit.
pub(crate) const SQLITE: &[&str] = &[
    "fe4e73f9bd006d654c03eae2ac19b39aeaf9995bbbe158afbe87c393847112ff",
    "200d6f2ccf9d223d72d96a1bdbbbd0f556a1f473904e96b91e79ddbe18fb4001",
    "55afac75655724ec1a5a17666dc9072788850a92ee43aa44b8b2c74f277836b1",
    "eb2fd3a746e9feb117a96513bf1ce1bb1f33795b99f1e5305f45fbbcf0f530f0",
];
pub(crate) const POSTGRES: &[&str] = &[
    "8f3f31d83cf433595dbd074ee002cdc92271522a369bc38d16025f311110e9d9",
    "17655ee901b27dc6464160caf153ade69b31f4616306637e10e9807712c4f238",
];
pub(crate) const BROKER: &[&str] = &[
    "f03a99ffa991d16a885aedd16e3b17cacd88baff8f35a257d17ac30461e28c11",
    "b78ef7a3dbe5825d8e51a4957a4a7280c2393e2a49d0060072162ca86e6e9a8e",
    "b4ed3e017a2501a13aeb835719a504981fe5de412c1381bf14c6aa96a36972c2",
    "fea758db8b5f99c8ad78da284a9851209d748ea8e45bb343814370b920e2f87a",
];
pub(crate) const SQLITE_BROKER: &[&str] =
    &["6a27b8e5914efb92a8526b1eed10426dedbca745f12b51beb92a5bb0c4526e52"];

fn hash(sql: &str) -> String {
    // Git may convert the line ends on Windows.
    blake3::hash(sql.replace("\r\n", "\n").as_bytes()).to_string()
}

#[track_caller]
fn assert_unchanged(scripts: &[&str], checksums: &[&str]) {
    let actual: Vec<_> = scripts.iter().map(|sql| hash(sql)).collect();
    assert!(
        actual.iter().take(checksums.len()).eq(checksums),
        "never edit a released migration; add one. The scripts now have the checksums {actual:#?}"
    );
}

#[test]
fn sqlite_scripts_are_unchanged() {
    assert_unchanged(sqlite::MIGRATIONS, SQLITE);
}

#[test]
fn postgres_scripts_are_unchanged() {
    assert_unchanged(postgres::MIGRATIONS, POSTGRES);
}

#[test]
fn broker_scripts_are_unchanged() {
    assert_unchanged(transport_postgres::MIGRATIONS, BROKER);
}

#[test]
fn sqlite_broker_scripts_are_unchanged() {
    assert_unchanged(transport_sqlite::MIGRATIONS, SQLITE_BROKER);
}

#[test]
fn each_script_records_its_number() {
    for scripts in [
        sqlite::MIGRATIONS,
        postgres::MIGRATIONS,
        transport_sqlite::MIGRATIONS,
        transport_postgres::MIGRATIONS,
    ] {
        for (sql, number) in scripts.iter().zip(1..) {
            let record = |number: i32| format!(" values ({number});");
            assert!(
                sql.contains(&record(number)) || sql.contains(&record(-number)),
                "script {number} must record itself with: {}",
                record(number)
            );
        }
    }
}
