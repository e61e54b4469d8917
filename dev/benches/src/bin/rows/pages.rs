//! The newest 20 of a customer's 100 orders, from rows and from a table with the same index.

use std::ops::Range;

use postrider::{Entity, core::Env, prelude::*};
use sqlx::{AssertSqlSafe, PgPool, SqlitePool};

use crate::{BY_CUSTOMER, Order, Result, median};

const QUERIES: u32 = 3_000;
const ORDERS_OF_CUSTOMER: i64 = 100;

const TABLE: &str =
    "create table orders (id text primary key, customer text, placed bigint, note text);
    create index by_customer on orders (customer, placed, id)";
const PAGE: &str = "select id, customer, placed, note from orders where customer = $1 order by placed desc, id desc limit 21";

enum Pool {
    Postgres(PgPool),
    Sqlite(SqlitePool),
}

impl Pool {
    async fn run(&self, sql: String) -> Result {
        let sql = sqlx::raw_sql(AssertSqlSafe(sql));
        Ok(match self {
            Self::Postgres(pool) => sql.execute(pool).await.map(drop),
            Self::Sqlite(pool) => sql.execute(pool).await.map(drop),
        }?)
    }

    async fn page(&self, customer: &str) -> Result<Vec<(String, String, i64, String)>> {
        Ok(match self {
            Self::Postgres(pool) => sqlx::query_as(PAGE).bind(customer).fetch_all(pool).await?,
            Self::Sqlite(pool) => sqlx::query_as(PAGE).bind(customer).fetch_all(pool).await?,
        })
    }
}

/// The orders of 100 customers alternate, so that those of one do not share pages of the database.
async fn fill(post: &Postrider, pool: &Pool, numbers: Range<i64>) -> Result {
    let orders = post.entities::<Order>()?;
    for first in numbers.step_by(1_000) {
        let (mut changes, mut values) = (Changes::new(), Vec::new());
        for placed in first..first + 1_000 {
            let (customer, text) =
                ((placed / 10_000 * 100 + placed % 100).to_string(), "x".repeat(150));
            values.push(format!("('{placed}', '{customer}', {placed}, '{text}')"));
            let mut order = Entity::<Order>::new(placed.to_string());
            order.record(Order { customer, placed, text });
            changes = changes.and(orders.changes(&order)?);
        }
        post.commit(changes).await?;
        pool.run(format!("insert into orders values {}", values.join(", "))).await?;
        post.rows::<Order>()?.caught_up().await?;
    }
    pool.run("analyze".into()).await
}

pub(crate) async fn measure(post: &Postrider, url: &str, max_rows: i64) -> Result {
    let pool = match url.starts_with("sqlite") {
        true => Pool::Sqlite(SqlitePool::connect(url).await?),
        false => Pool::Postgres(PgPool::connect(url).await?),
    };
    pool.run(TABLE.into()).await?;
    let service = post.service("orders").rows::<Order>().start().await?;
    let env = Env::system();
    for numbers in [0..10_000, 10_000..max_rows] {
        fill(post, &pool, numbers.clone()).await?;
        let (mut own, mut plain) = (Vec::new(), Vec::new());
        let any_customer =
            || (env.random() % (numbers.end / ORDERS_OF_CUSTOMER).unsigned_abs()).to_string();
        for _ in 0..QUERIES {
            let start = env.now();
            let page = post
                .rows::<Order>()?
                .find(&BY_CUSTOMER, &any_customer())
                .descending()
                .take(20)
                .await?;
            own.push(start.elapsed());
            let start = env.now();
            let rows = pool.page(&any_customer()).await?;
            plain.push(start.elapsed());
            assert_eq!((page.rows.len(), rows.len()), (20, 21));
        }
        let (own, plain) = (median(own), median(plain));
        let ratio = own.div_duration_f64(plain);
        println!(
            "a page among {} rows: {own:.0?}, in SQL {plain:.0?}, ratio {ratio:.2}",
            numbers.end
        );
    }
    service.stop().await;
    Ok(())
}
