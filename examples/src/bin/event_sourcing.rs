//! Event sourcing: registers and updates a user, and restores earlier states from the stored events.
//!
//! `cargo run -p postrider-examples --bin event_sourcing -- --store sqlite:users.db`

use clap::Parser;
use postrider::{Aggregate, Entity, Repository, event_sourcing::ConcurrencyError, prelude::*};
use serde::{Deserialize, Serialize};

#[derive(Parser)]
struct Args {
    /// URL of the store: memory:, sqlite:FILE or postgres://…
    #[arg(long, default_value = "memory:")]
    store: String,
}

#[derive(Serialize, Deserialize, Event)]
#[event("user.changed")]
enum UserEvent {
    Registered { email: String, name: String },
    Renamed { name: String },
}

#[derive(Default)]
struct User {
    email: String,
    name: String,
}

impl Aggregate for User {
    const TYPE: &'static str = "user";
    type Event = UserEvent;

    fn apply(&mut self, event: &UserEvent) {
        match event {
            UserEvent::Registered { email, name } => {
                (self.email, self.name) = (email.clone(), name.clone());
            }
            UserEvent::Renamed { name } => self.name.clone_from(name),
        }
    }
}

fn register(user: &mut Entity<User>, email: &str, name: &str) -> Result<(), HandlerError> {
    if user.version() > 0 {
        return Err(HandlerError::rejected("USER_EXISTS", "this user is registered already"));
    }
    user.record(UserEvent::Registered { email: email.to_owned(), name: name.to_owned() });
    Ok(())
}

fn rename(user: &mut Entity<User>, name: &str) -> Result<(), HandlerError> {
    if user.version() == 0 {
        return Err(HandlerError::not_found("this user is not registered"));
    }
    if user.name != name {
        user.record(UserEvent::Renamed { name: name.to_owned() });
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), HandlerError> {
    let store = postrider::store(&Args::parse().store).await?;
    // The names of all users, for queries. A row is written in the commit of the events that change it.
    let names = View::<String>::new("user_names", &store);
    let users =
        Repository::<User>::new(&store).with_view(&names, |_id, user| Some(user.name.clone()));

    let registered = users.update("user-123", |user| register(user, "ann@example.com", "Ann"));
    if let Err(error) = registered.await {
        println!("{error}"); // In the second run with the same database.
    }
    users.update("user-123", |user| rename(user, "Anna")).await?;

    let user = users.load("user-123").await?;
    println!("version {}: {} <{}>", user.version(), user.name, user.email);
    println!("version 1: {}", users.load_at("user-123", 1).await?.name);
    println!("view: {}", names.get("user-123").await?.unwrap_or_default());

    // `save` fails if another writer was faster. `update` tries again instead.
    let (mut first, mut second) = (users.load("user-123").await?, users.load("user-123").await?);
    rename(&mut first, "Annie")?;
    users.save(&mut first).await?;
    rename(&mut second, "Anita")?;
    if let Err(error) = users.save(&mut second).await {
        println!("{:?}", ConcurrencyError::find(&error));
    }
    Ok(())
}
