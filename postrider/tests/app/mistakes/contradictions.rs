include!("messages.rs");

fn main() {
    service().task(async |_: Count| ok(())); //~ return it from the handler
    service().method(async |_: Clean| ok(())); //~ use `send` and `command`
    service().query(async |_: Count| ok(1_u32)); //~ derive `Query`
    postrider::Earlier::task(|_: Clean| Count); //~ needs a higher version
    drop(saga().receive::<Cart>()); //~ does not declare this signal
    service().decide(|_: &mut postrider::Entity<User>, _: &Pay| ok(())); //~ is not the `TYPE`
    let _: fn(postrider::Repository<User>, &_) -> _ = |users, bus| users.publish_to(bus); //~ add `key`
}

#[derive(Serialize, Deserialize, Command, Event)]
#[serde(crate = "serde")]
#[command("pay", entity = "account")]
#[event("paid")]
struct Pay;

#[derive(Default)]
struct User;

impl postrider::Aggregate for User {
    const TYPE: &'static str = "user";
    type Event = Pay;
    fn apply(&mut self, _: &Pay) {}
}

fn saga() -> SagaOf<Cart> {
    unimplemented!()
}
