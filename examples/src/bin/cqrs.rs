//! CQRS: commands create and rename users, and queries read the rows that their events produce.
//!
//! `cargo run -p postrider-examples --bin cqrs -- --store sqlite:users.db`

use std::error::Error;

use clap::Parser;
use postrider::{Aggregate, Entity, Page, QueryCache, Recorded, ViewRow, prelude::*};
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
#[command("create_user", entity = "user", reply = String)]
struct CreateUser(User);

#[derive(Serialize, Deserialize, Command)]
#[command("rename_user", entity = "user", kept)]
struct RenameUser(String);

#[derive(Serialize, Deserialize, Query)]
#[query("get_user", reply = User)]
struct GetUser {
    user_id: String,
}

#[derive(Serialize, Deserialize, Query)]
#[query("list_users", reply = Page<(String, User)>)]
struct ListUsers {
    page: u64,
    page_size: u64,
}

#[derive(Serialize, Deserialize, Event)]
#[event("user.changed")]
enum UserEvent {
    Created(User),
    Renamed(String),
}

/// The state of a user, and its row.
#[derive(Clone, Default, Serialize, Deserialize)]
struct User {
    email: String,
    name: String,
}

impl Aggregate for User {
    const TYPE: &'static str = "user";
    type Event = UserEvent;

    fn apply(&mut self, event: &UserEvent) {
        match event {
            UserEvent::Created(user) => self.clone_from(user),
            UserEvent::Renamed(name) => self.name.clone_from(name),
        }
    }
}

impl ViewRow for User {
    const NAME: &'static str = "users";
    type Entity = Self;

    fn project(row: Option<Self>, recorded: &Recorded<UserEvent>) -> Option<Self> {
        let mut row = row.unwrap_or_default();
        row.apply(&recorded.event);
        Some(row)
    }
}

fn create(user: &mut Entity<User>, command: &CreateUser) -> Result<String, HandlerError> {
    if user.version() > 0 {
        return Err(HandlerError::rejected("USER_EXISTS", "this user exists already"));
    }
    user.record(UserEvent::Created(command.0.clone()));
    Ok(format!("{} was created", user.id()))
}

fn rename(user: &mut Entity<User>, command: &RenameUser) -> Result<(), HandlerError> {
    if user.version() == 0 {
        return Err(HandlerError::not_found("there is no such user"));
    }
    user.record(UserEvent::Renamed(command.0.clone()));
    Ok(())
}

async fn get(post: Postrider, query: GetUser) -> Result<User, HandlerError> {
    let user = post.rows::<User>()?.get(&query.user_id).await?;
    user.ok_or_else(|| HandlerError::not_found("there is no such user"))
}

/// Answers from the cache until any user has a new event.
async fn list(
    post: Postrider,
    cache: State<QueryCache>,
    query: ListUsers,
    context: Context,
) -> Result<Page<(String, User)>, HandlerError> {
    let load = |_| async { Ok(post.rows::<User>()?.page(query.page, query.page_size).await?) };
    cache.get_in(&context, &query, [User::stream("")], load).await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let Args { broker, store, serve } = Args::parse();
    let post = broker.connect_with_store(&store).await?;
    let cache = QueryCache::new(post.store()?).await?;
    let service = post.service("users").decide(create).decide(rename).rows::<User>();
    let running = service.state(cache).query(get).query(list).start().await?;
    if serve {
        println!("ready");
        return Ok(tokio::signal::ctrl_c().await?);
    }

    for (id, name) in [("user-1", "Ann"), ("user-2", "Bob")] {
        let email = format!("{}@example.com", name.to_lowercase());
        match post.send(id, &CreateUser(User { email, name: name.to_owned() })).await {
            Ok(created) => println!("{created}"),
            Err(error) => println!("{error}"), // In the second run with the same database.
        }
    }
    // Kept commands run in this order.
    post.send_kept("user-1", &RenameUser("Anna".into())).await?;
    post.wait(&post.send_kept("user-1", &RenameUser("Anne".into())).await?).await?;

    let User { email, name } = post.ask(&GetUser { user_id: "user-1".into() }).await?;
    println!("{name} <{email}>");
    for (id, user) in post.ask(&ListUsers { page: 1, page_size: 10 }).await?.items {
        println!("{id}: {}", user.name);
    }
    running.stop().await; // Otherwise the next run waits for the leases of this one.
    Ok(())
}
