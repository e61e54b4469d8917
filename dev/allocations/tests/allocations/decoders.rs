//! Limits the memory of decoders for a body of many small values.

use std::io::Read;

use flate2::{Compression, bufread::ZlibEncoder};
use postrider_core::{Address, Envelope, Message};
use postrider_patterns::{
    Limits,
    decoder::{Celery, CloudEvents, Decoder, MassTransit, NestJs, Received},
};

const DATA_BYTES: usize = 4 << 20;

fn check(name: &str, decoder: &dyn Decoder, message: Message) {
    let envelope = Envelope::new(Address::queue("any"), message);
    let _profiler = dhat::Profiler::builder().testing().build();
    let decoded = decoder.decode(&Received::new(&envelope, Limits::default()));
    let peak = dhat::HeapStats::get().max_bytes;
    println!("{name}: {peak} bytes");
    assert!(decoded.is_ok_and(|decoded| decoded.is_some()), "{name}");
    assert!((DATA_BYTES..5 * DATA_BYTES).contains(&peak), "{name}: {peak} bytes");
}

#[test]
fn decoders_need_memory_in_proportion_to_the_body() {
    let _alone = crate::alone();
    let data = format!(r#"{{"items":[{}0]}}"#, r#"{"":0},"#.repeat(DATA_BYTES / 7));
    let body = |envelope: &str| Message::new(envelope.replace("DATA", &data));

    let (task, mut zlib) = (body("[[],DATA,null]").body, Vec::new());
    ZlibEncoder::new(&task[..], Compression::default()).read_to_end(&mut zlib).unwrap();
    let task = Message::new(zlib).with_header("compression", "application/x-gzip");
    check("Celery", &Celery::new(), task.with_header("task", "a"));
    check("NestJS", &NestJs::new().key_field("items"), body(r#"{"pattern":"a","data":DATA}"#));
    check("MassTransit", &MassTransit::new(), body(r#"{"messageType":["a"],"message":DATA}"#));
    let event = body(r#"{"specversion":"1.0","type":"a","source":"a","id":"a","data":DATA}"#);
    check("CloudEvents", &CloudEvents::new(), event);
}
