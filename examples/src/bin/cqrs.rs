//! CQRS: commands create users, and queries read them, with a cache of answers.
//!
//! `cargo run -p postrider-examples --bin cqrs -- --store sqlite:users.db`

use std::{error::Error, sync::Arc};

use clap::Parser;
use postrider::{
    Aggregate, CommandBus, Context, Entity, Event, HandlerError, Page, QueryBus, QueryCache,
    Repository, Request, RpcServer, Store, View, with_state,
};
use postrider_examples::BrokerArgs;
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    broker: BrokerArgs,
    /// URL of the store: memory:, sqlite:FILE or postgres://…
    #[arg(long, default_value = "memory:")]
    store: String,
    /// Serve clients in other processes until Ctrl-C
    #[arg(long)]
    serve: bool,
}

#[derive(Serialize, Deserialize)]
struct CreateUser {
    email: String,
    name: String,
}

impl Request for CreateUser {
    const METHOD: &'static str = "create_user";
    type Reply = String;
}

#[derive(Serialize, Deserialize)]
struct GetUser {
    user_id: String,
}

impl Request for GetUser {
    const METHOD: &'static str = "get_user";
    type Reply = User;
}

#[derive(Serialize, Deserialize)]
struct ListUsers {
    page: u64,
    page_size: u64,
}

impl Request for ListUsers {
    const METHOD: &'static str = "list_users";
    type Reply = Page<User>;
}

#[derive(Serialize, Deserialize)]
struct UserCreated {
    email: String,
    name: String,
}

impl Event for UserCreated {
    const TYPE: &'static str = "user.created";
}

/// The state of a user, and its row in the view.
#[derive(Clone, Default, Serialize, Deserialize)]
struct User {
    email: String,
    name: String,
}

impl Aggregate for User {
    const TYPE: &'static str = "user";
    type Event = UserCreated;

    fn apply(&mut self, event: &UserCreated) {
        (self.email, self.name) = (event.email.clone(), event.name.clone());
    }
}

fn create(user: &mut Entity<User>, command: CreateUser) -> Result<String, HandlerError> {
    if user.version() > 0 {
        return Err(HandlerError::rejected("USER_EXISTS", "this user exists already"));
    }
    user.record(UserCreated { email: command.email, name: command.name });
    Ok(format!("{} was created", user.id()))
}

/// A repeated command receives the recorded result.
async fn create_user(
    users: Repository<User>,
    command: CreateUser,
    context: Context,
) -> Result<String, HandlerError> {
    let id = context.command()?.aggregate_id;
    users.update_in(&context, &id, |user| create(user, command)).await
}

fn command_server(store: &Arc<dyn Store>) -> RpcServer {
    let view = View::new("users", store);
    let users = Repository::<User>::new(store).with_view(&view, |_id, user| Some(user.clone()));
    RpcServer::commands("users").idempotent_with(store).method(with_state(&users, create_user))
}

/// Answers queries from the view, and from the cache until an event changes the answer.
#[derive(Clone)]
struct Queries {
    users: View<User>,
    cache: QueryCache,
}

impl Queries {
    async fn get_user(self, query: GetUser, context: Context) -> Result<User, HandlerError> {
        let load = |_| async {
            println!("reading {}", query.user_id);
            let user = self.users.get(&query.user_id).await?;
            user.ok_or_else(|| HandlerError::not_found("there is no such user"))
        };
        self.cache.get_in(&context, &query, [User::stream(&query.user_id)], load).await
    }

    async fn list_users(
        self,
        query: ListUsers,
        context: Context,
    ) -> Result<Page<User>, HandlerError> {
        let load = |_| async { Ok(self.users.page(query.page, query.page_size).await?) };
        // All users.
        self.cache.get_in(&context, &query, [User::stream("")], load).await
    }
}

fn query_server(store: &Arc<dyn Store>, cache: &QueryCache) -> RpcServer {
    let queries = Queries { users: View::new("users", store), cache: cache.clone() };
    RpcServer::queries("users")
        .method(with_state(&queries, Queries::get_user))
        .method(with_state(&queries, Queries::list_users))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, store, serve } = Args::parse();
    let transport = broker.transport().await?;
    let store = postrider::store(&store).await?;
    let cache = QueryCache::new(&store).await?;
    let _commands = command_server(&store).start(&transport).await?;
    let _queries = query_server(&store, &cache).start(&transport).await?;
    if serve {
        println!("ready");
        return Ok(tokio::signal::ctrl_c().await?);
    }

    let commands = CommandBus::new(&transport).await?;
    for (id, name) in [("user-1", "Ann"), ("user-2", "Bob")] {
        let email = format!("{}@example.com", name.to_lowercase());
        match commands.send(id, &CreateUser { email, name: name.to_owned() }).await {
            Ok(created) => println!("{created}"),
            Err(error) => println!("{error}"), // In the second run with the same database.
        }
    }

    let queries = QueryBus::new(&transport).await?;
    for _ in 0..2 {
        let User { email, name } = queries.ask(&GetUser { user_id: "user-1".into() }).await?;
        println!("{name} <{email}>");
    }
    let users = queries.ask(&ListUsers { page: 1, page_size: 10 }).await?;
    let names: Vec<_> = users.items.iter().map(|user| user.name.as_str()).collect();
    println!("{} users: {}", users.total, names.join(", "));
    Ok(())
}
