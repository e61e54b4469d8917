use bytes::Bytes;
use postrider_core::{Address, HeaderValue, Message, Queue};
use postrider_patterns::{
    ContentHash, HandlerError, Incoming, Outgoing, StreamReceiver, StreamSender,
};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use crate::{
    support::{SECOND, declare_queue, in_time, publish, take, with_codec},
    wire::{CODECS, assert_body, bodies::encodings, connect, decoded, hex, padded},
};

const ID: uuid::Uuid = uuid::Uuid::from_u128(7);

/// Checks the common properties of frames.
fn assert_frame(frame: &Message, kind: &str) {
    assert_eq!(frame.message_type.as_deref(), Some(kind));
    assert_eq!(frame.correlation_id.as_deref(), Some("00000000-0000-0000-0000-000000000007"));
    assert!(!frame.durable);
}

#[tokio::test(start_paused = true)]
async fn frames_of_the_sender() {
    for codec in CODECS {
        let transport = connect().await;
        declare_queue(&*transport, Queue::classic("stream_archive")).await;
        declare_queue(&*transport, Queue::exclusive("replies")).await;
        let sender = StreamSender::builder(&with_codec(&transport, codec)).chunk_size(4);
        let sender = sender.connect().await.unwrap();
        let (mut source, reader) = tokio::io::duplex(64);
        let outgoing = Outgoing::reader(reader)
            .with_id(ID)
            .with_length(6)
            .with_name("a.txt")
            .with_content_type("text/plain")
            .with_metadata("day", "1");
        let mut transfer = sender.start("archive", outgoing).unwrap();

        let open = take(&*transport, "stream_archive").await;
        assert_frame(&open, "stream.open");
        assert_body(
            &open,
            codec,
            r#"{"chunk_size":4,"length":6,"name":"a.txt","content_type":"text/plain","metadata":{"day":"1"},"resumable":false}"#,
            "86aa6368756e6b5f73697a6504a66c656e67746806a46e616d65a5612e747874ac636f6e\
             74656e745f74797065aa746578742f706c61696ea86d6574616461746181a3646179a131\
             a9726573756d61626c65c2",
        );
        assert_eq!(open.ttl, Some(30 * SECOND));
        let reply_to = open.reply_to.clone().unwrap();
        assert!(reply_to.starts_with("reply_sender_"));
        let answer = async |kind, body| {
            let answer = Message::new(codec.encode(&body).unwrap())
                .with_content_type(codec.content_type())
                .with_type(kind)
                .with_correlation_id(ID.to_string())
                .with_reply_to("replies");
            publish(&*transport, Address::queue(reply_to.to_string()), answer).await;
        };
        answer("stream.credit", json!({"received": 0, "until": 16})).await;

        source.write_all(b"abcd").await.unwrap();
        let chunk = take(&*transport, "replies").await;
        assert_frame(&chunk, "stream.chunk");
        assert_eq!(chunk.content_type.as_deref(), Some("application/octet-stream"));
        assert_eq!(&*chunk.body, b"abcd");
        let headers: Vec<_> = chunk.headers.iter().collect();
        assert_eq!(
            headers,
            [
                ("postrider-stream-seq", &HeaderValue::Int(0)),
                ("postrider-stream-offset", &HeaderValue::Int(0)),
                ("postrider-stream-crc32c", &HeaderValue::Int(0x92c8_0a31)),
            ]
        );
        // Sent after two seconds without another frame.
        let alive = take(&*transport, "replies").await;
        assert_frame(&alive, "stream.alive");
        assert_body(&alive, codec, r#"{"sent":1}"#, "81a473656e7401");

        source.write_all(b"ef").await.unwrap();
        drop(source);
        let chunk = take(&*transport, "replies").await;
        assert_eq!(&*chunk.body, b"ef");
        assert_eq!(chunk.headers.get("postrider-stream-seq"), Some(&HeaderValue::Int(1)));
        assert_eq!(chunk.headers.get("postrider-stream-offset"), Some(&HeaderValue::Int(4)));
        let close = take(&*transport, "replies").await;
        assert_frame(&close, "stream.close");
        let hash = ContentHash::of(b"abcdef");
        let json = format!(r#"{{"chunks":2,"length":6,"blake3":"{hash}"}}"#);
        let msgpack = format!(
            "83a66368756e6b7302a66c656e67746806a6626c616b6533d940{}",
            hex(hash.to_string().as_bytes())
        );
        assert_body(&close, codec, &json, &msgpack);

        answer("stream.done", json!({"length": 6, "blake3": hash.to_string()})).await;
        assert_eq!(transfer.finish().await.unwrap().hash, hash);
        let bye = take(&*transport, "replies").await;
        assert_frame(&bye, "stream.bye");
        assert!(bye.body.is_empty() && bye.content_type.is_none());

        let outgoing = Outgoing::seekable(std::io::Cursor::new("never")).with_id(ID);
        let mut transfer = sender.start("archive", outgoing).unwrap();
        let open = take(&*transport, "stream_archive").await;
        assert_body(
            &open,
            codec,
            r#"{"chunk_size":4,"length":null,"name":null,"content_type":null,"metadata":{},"resumable":true}"#,
            "86aa6368756e6b5f73697a6504a66c656e677468c0a46e616d65c0ac636f6e74656e745f\
             74797065c0a86d6574616461746180a9726573756d61626c65c3",
        );
        answer("stream.credit", json!({"received": 0, "until": 0})).await;
        tokio::task::yield_now().await;
        transfer.abort("no more");
        assert!(transfer.finish().await.is_err());
        let abort = take(&*transport, "replies").await;
        assert_frame(&abort, "stream.abort");
        assert_body(
            &abort,
            codec,
            r#"{"code":"ABORTED","reason":"the stream was aborted: no more"}"#,
            "82a4636f6465a741424f52544544a6726561736f6ebf7468652073747265616d20776173\
             2061626f727465643a206e6f206d6f7265",
        );
    }
}

#[tokio::test(start_paused = true)]
async fn frames_of_the_receiver() {
    for codec in CODECS {
        let transport = connect().await;
        declare_queue(&*transport, Queue::exclusive("replies")).await;
        let _receiver = StreamReceiver::new("archive")
            .on(|mut incoming: Incoming, _| async move {
                if incoming.name() == Some("secret") {
                    return Err(HandlerError::rejected("NO_SECRETS", "we keep none"));
                }
                tokio::io::copy(&mut incoming, &mut tokio::io::sink()).await?;
                Ok(())
            })
            .start(&transport)
            .await
            .unwrap();
        let send = async |to: &str, kind, body: Value| {
            let frame = Message::new(codec.encode(&body).unwrap())
                .with_content_type(codec.content_type())
                .with_type(kind)
                .with_correlation_id(ID.to_string())
                .with_reply_to("replies");
            publish(&*transport, Address::queue(to.to_owned()), frame).await;
        };
        send("stream_archive", "stream.open", json!({"chunk_size": 4, "length": null})).await;
        let accepted = take(&*transport, "replies").await;
        assert_frame(&accepted, "stream.credit");
        assert_body(
            &accepted,
            codec,
            r#"{"received":0,"until":0,"missing":[]}"#,
            "83a8726563656976656400a5756e74696c00a76d697373696e6790",
        );
        let queue = accepted.reply_to.clone().unwrap();
        assert!(queue.starts_with("stream_archive_"));
        let credit = take(&*transport, "replies").await;
        assert_frame(&credit, "stream.credit");
        assert_body(
            &credit,
            codec,
            r#"{"received":0,"until":16,"missing":[]}"#,
            "83a8726563656976656400a5756e74696c10a76d697373696e6790",
        );

        let chunk = async |seq: i64, body: &'static [u8]| {
            let chunk = Message::new(Bytes::from_static(body))
                .with_type("stream.chunk")
                .with_correlation_id(ID.to_string())
                .with_header("postrider-stream-seq", seq)
                .with_header("postrider-stream-offset", 4 * seq)
                .with_header("postrider-stream-crc32c", i64::from(crc32c::crc32c(body)));
            publish(&*transport, Address::queue(queue.to_string()), chunk).await;
        };
        chunk(1, b"ef").await;
        let missing = take(&*transport, "replies").await;
        assert_body(
            &missing,
            codec,
            r#"{"received":0,"until":16,"missing":[[0,1]]}"#,
            "83a8726563656976656400a5756e74696c10a76d697373696e6791920001",
        );
        chunk(0, b"abcd").await;
        let hash = ContentHash::of(b"abcdef");
        let close = json!({"chunks": 2, "length": 6, "blake3": hash.to_string()});
        send(&queue, "stream.close", close).await;
        let done = take(&*transport, "replies").await;
        assert_frame(&done, "stream.done");
        let json = format!(r#"{{"length":6,"blake3":"{hash}"}}"#);
        let msgpack =
            format!("82a66c656e67746806a6626c616b6533d940{}", hex(hash.to_string().as_bytes()));
        assert_body(&done, codec, &json, &msgpack);
        send(&queue, "stream.bye", Value::Null).await;

        let secret = json!({"chunk_size": 4, "length": null, "name": "secret"});
        send("stream_archive", "stream.open", secret).await;
        let fail = loop {
            let frame = take(&*transport, "replies").await;
            if frame.message_type.as_deref() != Some("stream.credit") {
                break frame;
            }
        };
        assert_frame(&fail, "stream.fail");
        assert_body(
            &fail,
            codec,
            r#"{"code":"NO_SECRETS","class":"REJECTED","message":"we keep none","again":false}"#,
            "84a4636f6465aa4e4f5f53454352455453a5636c617373a852454a4543544544a76d6573\
             73616765ac7765206b656570206e6f6e65a5616761696ec2",
        );
    }
}

/// Offers an empty payload, and closes it after a frame of an unknown type. Returns the last frame of the receiver.
async fn send_empty(offer: Message, close: Message) -> Message {
    let transport = connect().await;
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let receiver = StreamReceiver::new("archive").on(|mut incoming: Incoming, _| async move {
        tokio::io::copy(&mut incoming, &mut tokio::io::sink()).await?;
        Ok(())
    });
    let _receiver = receiver.start(&transport).await.unwrap();
    let send = async |to: &str, kind: &'static str, frame: Message| {
        let frame = frame.with_type(kind).with_correlation_id(ID.to_string());
        publish(&*transport, Address::queue(to.to_owned()), frame.with_reply_to("replies")).await;
    };
    send("stream_archive", "stream.open", offer).await;
    loop {
        let frame = take(&*transport, "replies").await;
        if frame.message_type.as_deref() != Some("stream.credit") {
            return frame;
        }
        if decoded(&frame)["until"] != 0 {
            let queue = frame.reply_to.unwrap();
            send(&queue, "stream.later", Message::new("?")).await;
            send(&queue, "stream.close", close.clone()).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn encodings_and_limits_of_the_frames_of_a_sender() {
    let offer = json!({"chunk_size": 4});
    let hash = ContentHash::of(b"").to_string().to_uppercase();
    let close = json!({"chunks": 0, "length": 0, "blake3": hash, "more": 1});
    for (offer, close) in encodings(&offer).into_iter().zip(encodings(&close).into_iter().rev()) {
        assert_frame(&send_empty(offer, close).await, "stream.done");
    }
    for (offer, end) in [
        (padded(offer.clone(), 64 * 1024), "stream.done"),
        (padded(offer, 64 * 1024 + 1), "stream.fail"),
        (json!({"length": 0}).to_string(), "stream.fail"),
        (json!({"chunk_size": 4, "metadata": {"day": 1}}).to_string(), "stream.fail"),
        (json!({"chunk_size": 4, "metadata": null, "resumable": null}).to_string(), "stream.done"),
    ] {
        assert_frame(&send_empty(Message::new(offer), Message::new(close.to_string())).await, end);
    }
}

#[tokio::test(start_paused = true)]
async fn encodings_of_the_frames_of_a_receiver() {
    let credit = json!({"received": 0, "until": 16, "missing": null});
    let done = json!({"length": 0, "blake3": ContentHash::of(b"").to_string(), "more": 1});
    for (credit, done) in encodings(&credit).into_iter().zip(encodings(&done)) {
        let transport = connect().await;
        declare_queue(&*transport, Queue::classic("stream_archive")).await;
        declare_queue(&*transport, Queue::exclusive("replies")).await;
        let sender = StreamSender::builder(&transport).connect().await.unwrap();
        let outgoing = Outgoing::reader(tokio::io::empty()).with_id(ID);
        let mut transfer = sender.start("archive", outgoing).unwrap();
        let queue = take(&*transport, "stream_archive").await.reply_to.unwrap();
        let send = async |kind: &'static str, frame: Message| {
            let frame = frame.with_type(kind).with_correlation_id(ID.to_string());
            let address = Address::queue(queue.to_string());
            publish(&*transport, address, frame.with_reply_to("replies")).await;
        };
        send("stream.later", Message::new("?")).await;
        send("stream.credit", credit.clone()).await;
        assert_frame(&in_time(take(&*transport, "replies")).await, "stream.close");
        send("stream.done", done.clone()).await;
        transfer.finish().await.unwrap();
        assert_frame(&take(&*transport, "replies").await, "stream.bye");

        // The stream is unknown now.
        send("stream.credit", credit).await;
        let abort = take(&*transport, "replies").await;
        assert_eq!(decoded(&abort)["code"], "UNKNOWN_STREAM");
        assert!(abort.timestamp.is_some());
        send("stream.done", done).await;
        assert_frame(&take(&*transport, "replies").await, "stream.bye");
    }
}
