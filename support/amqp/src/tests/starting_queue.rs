//! Quorum queues that another client is still declaring.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_consumer_waits_briefly_for_the_process_of_its_queue() {
    let trace = "{badmatch,{error,noproc}}\n[{rabbit_quorum_queue,consume,3,[]}]";
    let text = "failed consuming from quorum queue 'q' in vhost '/': noproc";
    let other = "queue 'noproc' in vhost '/' process is stopped by supervisor";
    for (refusal, seconds, expected) in
        [(trace, 1, Ok(())), (text, 1, Ok(())), (text, 5, Err(text)), (other, 1, Err(other))]
    {
        let (broker, transport) = connect().await;
        *lock(&broker.refusal) = Some(refusal);
        let start = async {
            sleep(Duration::from_secs(seconds)).await;
            *lock(&broker.refusal) = None;
        };
        let (consumer, ()) =
            tokio::join!(transport.consumer("q", ConsumerOptions::default()), start);
        assert_eq!(consumer.as_ref().map(drop).map_err(Error::message), expected);
        assert_eq!(broker.consumed().len(), usize::from(expected.is_ok()), "{refusal}");
    }
}
