use std::borrow::Cow;

use postrider_core::{Address, Exchange};
use postrider_patterns::{Event, EventBus};
use serde::{Deserialize, Serialize};

use crate::{
    support::{receive, with_codec},
    wire::{CODECS, START, assert_body, bind, connect, hex},
};

#[derive(Serialize, Deserialize)]
struct OrderCreated {
    total_cents: u64,
}

impl Event for OrderCreated {
    const TYPE: &'static str = "order.created";
    const VERSION: u32 = 2;

    fn aggregate_id(&self) -> Option<Cow<'_, str>> {
        Some("order-7".into())
    }
}

#[tokio::test(start_paused = true)]
async fn event() {
    for codec in CODECS {
        let transport = connect().await;
        let bus = EventBus::builder(&with_codec(&transport, codec));
        let bus = bus.source("order").connect().await.unwrap();
        bind(&*transport, Exchange::topic("event_bus"), "audit", "#").await;

        let id = bus.publish(&OrderCreated { total_cents: 1_177 }).await.unwrap();
        let delivery = receive(&*transport, "audit").await;
        assert_eq!(*delivery.address(), Address::exchange("event_bus", "order.created"));
        let event = delivery.message();
        let json = format!(
            r#"{{"event_id":"{id}","event_type":"order.created","aggregate_id":"order-7","data":{{"total_cents":1177}},"timestamp":"{START}","version":2,"metadata":{{"source":"order","correlation_id":"{id}"}}}}"#
        );
        let id_hex = hex(id.as_str().as_bytes());
        let msgpack = format!(
            "87a86576656e745f6964d924{id_hex}aa6576656e745f74797065ad6f726465722e6372\
             6561746564ac6167677265676174655f6964a76f726465722d37a46461746181ab746f74\
             616c5f63656e7473cd0499a974696d657374616d70b8323032362d30312d30315430303a\
             30303a30302e3030305aa776657273696f6e02a86d6574616461746182a6736f75726365\
             a56f72646572ae636f7272656c6174696f6e5f6964d924{id_hex}"
        );
        assert_body(event, codec, &json, &msgpack);
        assert_eq!(event.message_id.as_deref(), Some(id.as_str()));
        assert_eq!(event.correlation_id.as_deref(), Some(id.as_str()));
        assert_eq!(event.message_type.as_deref(), Some("order.created"));
        assert_eq!(event.key.as_deref(), Some("order-7"));
        assert!(event.durable);
    }
}
