use postrider::prelude::*;

#[derive(Task)] struct Unnamed; //~ #[task("name")]
#[derive(Task)] #[task(name = "a")] struct Keyword; //~ begin with the name
#[derive(Task)] #[task("")] struct Empty; //~ 1 to 255 bytes
#[derive(Task)] #[task("a", result = u8)] struct Unknown; //~ output, stored, queue
#[derive(Task)] #[task("a", stored, stored)] struct Twice; //~ set twice
#[derive(Task)] #[task("a")] #[task(stored)] struct Split; //~ into one
#[derive(Event)] #[event("a", earlier = u8)] struct Unversioned; //~ add `version = 2`
#[derive(Request)] #[request("a")] struct Nowhere; //~ add `service = "name"`
#[derive(Task)] #[task("a")] struct WithoutSerde; //~ #[derive(serde::
#[derive(EventSet)] enum Bare { Paid } //~ each contain one event

fn main() {}
