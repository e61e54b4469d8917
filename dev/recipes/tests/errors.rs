//! It has a process of its own, because the subscriber and the client of Sentry are global.

use postrider::prelude::*;
use sentry::{ClientOptions, test::TestTransport};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Task)]
#[task("mail")]
struct Mail;

#[tokio::test]
async fn a_dead_letter_is_one_event_of_its_queue() -> anyhow::Result<()> {
    let transport = TestTransport::new();
    let options = ClientOptions::new().dsn("https://key@sentry.invalid/1");
    let _sentry = recipes::errors::report_errors(options.transport(transport.clone()));
    let post = Postrider::open("memory:").await?;
    let id = post.submit(&Mail).await?;
    let fail =
        async |_: Mail| Err::<(), _>(HandlerError::transient("no answer").with_code("SMTP_DOWN"));
    let policy = RetryPolicy::default().with_delayed(0);
    let mail = post.service("mail").task(fail).worker("mail", |worker| worker.retry(policy));
    assert_eq!(mail.run_until_idle().await?.failures.len(), 1);

    let events = transport.fetch_and_clear_events();
    let [event] = &events[..] else { panic!("{events:#?}") };
    assert_eq!(event.message.as_deref(), Some("message dead-lettered"));
    assert!(event.fingerprint[1].contains("mail"), "{event:#?}");
    let fields = format!("{:?}", event.contexts);
    assert!(fields.contains("SMTP_DOWN") && fields.contains(id.as_str()), "{fields}");
    Ok(())
}
