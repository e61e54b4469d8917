use postrider_core::{Address, Exchange, Message, Queue};
use postrider_patterns::{
    Codec, Context, HandlerError, SubmitOptions, Task, TaskWithResult, WorkQueue, Worker,
};
use serde::{Deserialize, Serialize};

use crate::{
    support::{SECOND, declare_queue, publish, take, text, with_codec},
    wire::{CODECS, assert_body, bind, connect},
};

#[derive(Serialize, Deserialize)]
struct Print {
    file: String,
}

impl Task for Print {
    const TYPE: &'static str = "print";
}

#[derive(Serialize, Deserialize)]
struct Printed {
    pages: u32,
}

impl TaskWithResult for Print {
    type Output = Printed;
}

#[tokio::test(start_paused = true)]
async fn task() {
    for codec in CODECS {
        let transport = connect().await;
        let tasks = WorkQueue::builder(&with_codec(&transport, codec));
        let tasks = tasks.connect().await.unwrap();
        let print = Print { file: "a.txt".to_owned() };
        let urgent = SubmitOptions::default().with_priority(9);
        tasks.submit_with(&print, urgent).await.unwrap();
        let task = take(&*transport, "print").await;
        assert_body(
            &task,
            codec,
            r#"{"type":"print","params":{"file":"a.txt"},"timestamp":"2026-01-01T00:00:00.000Z","priority":9}"#,
            "84a474797065a57072696e74a6706172616d7381a466696c65a5612e747874a974696d65\
             7374616d70b8323032362d30312d30315430303a30303a30302e3030305aa87072696f72\
             69747909",
        );
        assert_eq!(task.priority, Some(9));
        assert_eq!(task.message_type.as_deref(), Some("print"));

        tasks.submit(&print).await.unwrap();
        assert_eq!(take(&*transport, "print").await.priority, Some(4));
    }
}

#[tokio::test(start_paused = true)]
async fn tracked_task() {
    let transport = connect().await;
    let tasks = WorkQueue::new(&with_codec(&transport, Codec::Json)).await.unwrap();
    let print = Print { file: "a.txt".to_owned() };
    let options = SubmitOptions::default().unique("a.txt");
    let handle = tasks.submit_tracked(&print, options).await.unwrap();
    let task = take(&*transport, "print").await;
    assert_eq!(
        task.body,
        r#"{"type":"print","params":{"file":"a.txt"},"timestamp":"2026-01-01T00:00:00.000Z","priority":4}"#
    );
    assert_eq!(task.message_id.as_deref(), Some(handle.id().as_str()));
    assert!(task.reply_to.as_ref().unwrap().starts_with("reply_tasks_"));
    assert_eq!(text(&task, "postrider-unique-key"), Some("a.txt"));
    assert!(task.headers.get("postrider-own-clock").is_some());
    assert_eq!(task.headers.len(), 2);
}

/// Submits a task without the client, and returns its reports by length.
async fn reports(codec: Codec, file: &str, number: usize) -> Vec<Message> {
    let transport = connect().await;
    let worker = Worker::new("print").on_result(|print: Print, context: Context| async move {
        context.progress(0.5, "half");
        if print.file == "long.txt" {
            return Err(HandlerError::rejected("NO_PAPER", "the printer is empty"));
        }
        Ok(Printed { pages: 3 })
    });
    let _running = worker.start(&transport).await.unwrap();
    declare_queue(&*transport, Queue::exclusive("replies")).await;
    let body = serde_json::json!({"type": "print", "params": {"file": file}});
    let task = Message::new(codec.encode(&body).unwrap())
        .with_content_type(codec.content_type())
        .with_message_id("task-1")
        .with_reply_to("replies");
    publish(&*transport, Address::queue("print"), task).await;
    let mut reports = Vec::new();
    for _ in 0..number {
        let report = take(&*transport, "replies").await;
        assert_eq!(report.correlation_id.as_deref(), Some("task-1"));
        assert_eq!(report.message_type.as_deref(), Some("postrider.task.report"));
        assert!(!report.durable);
        assert!(report.headers.is_empty());
        reports.push(report);
    }
    // Progress and results are published independently.
    reports.sort_by_key(|report| report.body.len());
    reports
}

#[tokio::test(start_paused = true)]
async fn reports_of_a_successful_task() {
    for codec in CODECS {
        let reports = reports(codec, "a.txt", 3).await;
        assert_body(
            &reports[0],
            codec,
            r#"{"state":"running","attempt":1}"#,
            "82a57374617465a772756e6e696e67a7617474656d707401",
        );
        assert_body(
            &reports[1],
            codec,
            r#"{"state":"done","attempt":1,"result":{"pages":3}}"#,
            "83a57374617465a4646f6e65a7617474656d707401a6726573756c7481a570616765\
             7303",
        );
        assert_body(
            &reports[2],
            codec,
            r#"{"state":"progress","attempt":1,"progress":0.5,"message":"half"}"#,
            "84a57374617465a870726f6772657373a7617474656d707401a870726f6772657373\
             cb3fe0000000000000a76d657373616765a468616c66",
        );
    }
}

#[tokio::test(start_paused = true)]
async fn report_of_a_failed_task() {
    for codec in CODECS {
        let reports = reports(codec, "long.txt", 3).await;
        assert_body(
            &reports[2],
            codec,
            r#"{"state":"failed","attempt":1,"error":{"class":"REJECTED","code":"NO_PAPER","message":"the printer is empty"}}"#,
            "83a57374617465a66661696c6564a7617474656d707401a56572726f7283a5636c61\
             7373a852454a4543544544a4636f6465a84e4f5f5041504552a76d657373616765b4\
             746865207072696e74657220697320656d707479",
        );
    }
}

#[tokio::test(start_paused = true)]
async fn cancellation() {
    let transport = connect().await;
    let tasks = WorkQueue::new(&transport).await.unwrap();
    bind(&*transport, Exchange::fanout("print.control"), "control", "").await;
    let print = Print { file: "a.txt".to_owned() };
    let id = tasks.submit(&print).await.unwrap();
    assert!(tasks.cancel::<Print>(&id).await.unwrap());
    let cancel = take(&*transport, "control").await;
    assert_eq!(cancel.message_type.as_deref(), Some("postrider.task.cancel"));
    assert_eq!(cancel.correlation_id.as_deref(), Some(id.as_str()));
    assert!(cancel.body.is_empty() && !cancel.durable);
    assert_eq!(cancel.ttl, Some(60 * SECOND));
}
