use postrider::{RpcServer, Service, sqlite::rusqlite::Connection};

use crate::{fail, run};

#[test]
fn wrong_options_have_their_own_exit_code() {
    let error = fail(2, &["sagas", "list"]);
    assert_eq!(error, "error: no store; add --store URL, or set POSTRIDER_STORE\n");
    let error = fail(2, &["dead-letters", "list", "orders"]);
    assert_eq!(error, "error: no broker; add --broker URL, or set POSTRIDER_BROKER\n");
    fail(2, &["sagas", "list", "--store", "memory:"]);
    fail(2, &["sagas", "list", "--status", "lost"]);
    fail(2, &["dead-letters", "discard", "orders"]);
    fail(2, &["dead-letters", "discard", "orders", "7", "--all"]);
    fail(2, &["messages", "discard"]);
}

#[test]
fn migrate_creates_the_tables() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let store = format!("sqlite:{}", path.display());
    let error = fail(1, &["sagas", "list", "--store", &store]);
    assert!(error.contains("run `postrider migrate`"), "{error}");
    assert!(!path.exists());
    assert_eq!(run(&["migrate", "--store", &store]), "the tables are up to date\n");
    let error = fail(1, &["sagas", "show", "order-7", "--store", &store]);
    assert!(error.starts_with("error: there is no saga 'order-7'"), "{error}");
}

#[test]
fn an_administrator_can_run_the_printed_migrations() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let sql = run(&["migrate", "--print", "sqlite"]);
    Connection::open(&path).unwrap().execute_batch(&sql).unwrap();
    let store = format!("sqlite:{}", path.display());
    assert!(run(&["sagas", "list", "--store", &store]).starts_with("SAGA  NAME"));
    assert!(run(&["migrate", "--print", "postgres"]).contains("\ncreate schema postrider;\n"));
    let sql = run(&["migrate", "--print", "postgres", "--store", "postgres:///?schema=billing"]);
    assert!(sql.contains(r#"function "billing".commit("#) && !sql.contains(" postrider."), "{sql}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prints_the_plan_of_a_running_service() {
    let transport = postrider::connect("memory://").await.unwrap();
    let ping = RpcServer::new("mail").method_named("ping", |(): (), _| async { Ok("pong") });
    let service = Service::new("mail", &transport).rpc(ping);
    let service = service.admin("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
    let address = service.admin_address().unwrap().to_string();
    let plan = run(&["topology", "plan", &address]);
    assert!(plan.contains("\n  queue        rpc_mail: "), "{plan}");
    assert!(plan.contains("\n  instance     queues 2, exchanges 2"), "{plan}");
    service.stop().await;
    let error = fail(1, &["topology", "plan", &format!("http://{address}/")]);
    assert!(error.starts_with(&format!("error: cannot read the plan from {address}: ")), "{error}");
}
