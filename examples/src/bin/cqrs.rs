//! CQRS: commands create users, and queries read them, with a cache of answers.
//!
//! `cargo run -p postrider-examples --bin cqrs -- --store sqlite:users.db`

use std::error::Error;

use clap::Parser;
use postrider::{Aggregate, Entity, Page, QueryCache, Repository, prelude::*};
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

#[derive(Serialize, Deserialize, Command)]
#[command("create_user", reply = String)]
struct CreateUser {
    email: String,
    name: String,
}

#[derive(Serialize, Deserialize, Query)]
#[query("get_user", reply = User)]
struct GetUser {
    user_id: String,
}

#[derive(Serialize, Deserialize, Query)]
#[query("list_users", reply = Page<User>)]
struct ListUsers {
    page: u64,
    page_size: u64,
}

#[derive(Serialize, Deserialize, Event)]
#[event("user.created")]
struct UserCreated {
    email: String,
    name: String,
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
    users: State<Repository<User>>,
    command: CreateUser,
    context: Context,
) -> Result<String, HandlerError> {
    let id = context.command()?.aggregate_id;
    users.update_in(&context, &id, |user| create(user, command)).await
}

/// Answers queries from the view, and from the cache until an event changes the answer.
#[derive(Clone)]
struct Queries {
    users: View<User>,
    cache: QueryCache,
}

async fn get_user(
    queries: State<Queries>,
    query: GetUser,
    context: Context,
) -> Result<User, HandlerError> {
    let load = |_| async {
        println!("reading {}", query.user_id);
        let user = queries.users.get(&query.user_id).await?;
        user.ok_or_else(|| HandlerError::not_found("there is no such user"))
    };
    queries.cache.get_in(&context, &query, [User::stream(&query.user_id)], load).await
}

async fn list_users(
    queries: State<Queries>,
    query: ListUsers,
    context: Context,
) -> Result<Page<User>, HandlerError> {
    let load = |_| async { Ok(queries.users.page(query.page, query.page_size).await?) };
    // All users.
    queries.cache.get_in(&context, &query, [User::stream("")], load).await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, store, serve } = Args::parse();
    let post = broker.connect_with_store(&store).await?;
    let store = post.store()?;
    let view = View::new("users", store);
    let _service = post
        .service("users")
        .state(Repository::<User>::new(store).with_view(&view, |_id, user| Some(user.clone())))
        .command(create_user)
        .state(Queries { users: view, cache: QueryCache::new(store).await? })
        .query(get_user)
        .query(list_users)
        .start()
        .await?;
    if serve {
        println!("ready");
        return Ok(tokio::signal::ctrl_c().await?);
    }

    for (id, name) in [("user-1", "Ann"), ("user-2", "Bob")] {
        let email = format!("{}@example.com", name.to_lowercase());
        match post.send(id, &CreateUser { email, name: name.to_owned() }).await {
            Ok(created) => println!("{created}"),
            Err(error) => println!("{error}"), // In the second run with the same database.
        }
    }

    for _ in 0..2 {
        let User { email, name } = post.ask(&GetUser { user_id: "user-1".into() }).await?;
        println!("{name} <{email}>");
    }
    let users = post.ask(&ListUsers { page: 1, page_size: 10 }).await?;
    let names: Vec<_> = users.items.iter().map(|user| user.name.as_str()).collect();
    println!("{} users: {}", users.total, names.join(", "));
    Ok(())
}
