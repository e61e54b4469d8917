//! The manual's SQL for users and grants, as it is printed, and without a superuser.

use std::{net::Ipv4Addr, time::Duration};

use futures_util::future::join_all;
use postrider_core::{
    Address, ConsumerOptions, Envelope, ErrorKind, Message, PublisherOptions, Queue, Topology,
    Transport,
};
use postrider_store_postgres::{PostgresStore, migration_scripts};
use postrider_testkit::{
    proxy::{Direction, FaultProxy},
    wait::{TIMEOUT, eventually},
};
use postrider_transport_postgres::{Options, Postgres};
use tokio::time::timeout;

use crate::{own_pooler::OwnPooler, own_server::OwnServer, support::execute};

const CREDENTIALS: &str = include_str!("../../../docs/credentials.md");
const STORES: &str = include_str!("../../../docs/stores.md");
const BROKER: &str = include_str!("../../../docs/postgres.md");

/// Returns the block of SQL that contains `text`.
fn sql(page: &'static str, text: &str) -> &'static str {
    let mut blocks = page.split("```").filter_map(|block| block.strip_prefix("sql"));
    blocks.find(|block| block.contains(text)).expect(text)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recipe {
    SeveralUsers,
    Vault,
    Grants,
}

impl Recipe {
    const ALL: [Self; 3] = [Self::SeveralUsers, Self::Vault, Self::Grants];

    /// The users of two instances.
    const fn users(self) -> [&'static str; 2] {
        match self {
            Self::SeveralUsers => ["shop_1", "shop_2"],
            Self::Vault => ["v-shop-A", "v-shop-B"],
            Self::Grants => ["shop", "shop"],
        }
    }

    /// Returns the SQL of the manual. That of [`Self::Grants`] needs the tables.
    fn statements(self) -> String {
        let several = sql(CREDENTIALS, "create role shop;");
        let lease = |user: &str| {
            sql(CREDENTIALS, "{{name}}")
                .replace("{{name}}", user)
                .replace("{{password}}", "secret")
                .replace("{{expiration}}", "infinity")
        };
        match self {
            Self::SeveralUsers => {
                let first_user = &several[several.find("create role shop_1").unwrap()..];
                [several, &first_user.replace("shop_1", "shop_2")].concat()
            }
            Self::Vault => [several, &self.users().map(lease).concat()].concat(),
            Self::Grants => {
                ["create user shop;", sql(STORES, "grant usage"), sql(BROKER, "grant usage")]
                    .concat()
            }
        }
    }
}

/// A server on which a recipe was applied. The store has the schema `billing`, as in the manual.
struct Site {
    pooler: Option<OwnPooler>,
    server: OwnServer,
}

impl Site {
    async fn start(recipe: Recipe, is_pooled: bool) -> Self {
        let mut site = Self { pooler: None, server: OwnServer::primary() };
        execute(&site.server.url(), "create user admin createrole").await;
        execute(&site.server.url(), "create database shop owner admin").await;
        let admin = site.url("admin");
        if recipe == Recipe::Grants {
            let scripts = migration_scripts(&site.store_url("admin")).unwrap();
            execute(&admin, &scripts.concat()).await;
            Postgres::migrate(&admin).await.unwrap();
        }
        execute(&admin, &recipe.statements()).await;
        if is_pooled {
            let [first, second] = recipe.users();
            let users = ["admin", first, second];
            site.pooler = Some(OwnPooler::start(&site.server, "shop", &users).await);
        }
        site
    }

    fn port(&self) -> u16 {
        self.pooler.as_ref().map_or(self.server.port, |pooler| pooler.port)
    }

    fn url(&self, user: &str) -> String {
        url_at(self.port(), user)
    }

    fn store_url(&self, user: &str) -> String {
        format!("{}?schema=billing", self.url(user))
    }
}

fn url_at(port: u16, user: &str) -> String {
    format!("postgres://{user}:secret@127.0.0.1:{port}/shop")
}

/// The server waits for the frozen worker in the middle of a delivery, and holds its locks meanwhile.
async fn another_user_takes_over_from_a_frozen_worker(recipe: Recipe, site: &Site) {
    let [first, second] = recipe.users();
    let proxy = FaultProxy::start((Ipv4Addr::LOCALHOST, site.port()).into()).await.unwrap();
    let options = Options::default().with_heartbeat(Duration::from_secs(5));
    let frozen = Postgres::connect_with(&url_at(proxy.address().port(), first), options).await;
    let (frozen, other) = (frozen.unwrap(), Postgres::connect(&site.url(second)).await.unwrap());
    other.declare(&Topology::new().queue(Queue::durable("q"))).await.unwrap();
    // More than the buffers of the sockets hold.
    let message = Envelope::new(Address::queue("q"), Message::new(vec![7; 16 << 20]));
    let publisher = other.publisher(PublisherOptions::default()).await.unwrap();
    let verdicts = join_all(publisher.send_batch(vec![message]).await.unwrap()).await;
    assert!(verdicts[0].is_accepted(), "{verdicts:?}");

    proxy.throttle(500_000);
    let _holder = frozen.consumer("q", ConsumerOptions::default()).await.unwrap();
    eventually(|| proxy.bytes(Direction::ToClient), |bytes| *bytes > 100_000).await;
    proxy.stall(Direction::ToClient);
    proxy.stall(Direction::ToServer);
    let blocked = "exists (select from pg_stat_activity where wait_event = 'ClientWrite')";
    site.server.wait_until(blocked).await;

    let mut consumer = other.consumer("q", ConsumerOptions::default()).await.unwrap();
    let returned = timeout(TIMEOUT, consumer.recv()).await;
    assert!(matches!(returned, Ok(Some(Ok(_)))), "{recipe:?}: the frozen worker keeps its task");
}

async fn with_each_recipe(is_pooled: bool, test: impl AsyncFn(Recipe, &Site)) {
    // One after another, because starting a server blocks the thread.
    let mut sites = Vec::new();
    for recipe in Recipe::ALL {
        sites.push((recipe, Site::start(recipe, is_pooled).await));
    }
    join_all(sites.iter().map(|(recipe, site)| test(*recipe, site))).await;
}

mod tag_own_postgres {
    use super::*;

    #[tokio::test]
    async fn takes_over() {
        with_each_recipe(false, another_user_takes_over_from_a_frozen_worker).await;
    }
}

mod tag_pgbouncer {
    use super::*;

    #[tokio::test]
    async fn takes_over() {
        with_each_recipe(true, another_user_takes_over_from_a_frozen_worker).await;
    }

    #[tokio::test]
    async fn a_login_that_the_pooler_rejects_is_a_refusal() {
        let site = Site::start(Recipe::SeveralUsers, true).await;
        for (url, kind) in [
            (site.url("shop_1").replace("secret", "old"), ErrorKind::Unauthorized),
            (site.url("removed"), ErrorKind::Unauthorized),
            (site.url("shop_1") + "_removed", ErrorKind::NotFound),
        ] {
            let error = PostgresStore::connect(&url).await.unwrap_err();
            assert_eq!(error.kind(), kind, "{url}: {error}");
        }
    }
}
