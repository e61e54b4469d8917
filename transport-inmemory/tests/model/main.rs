//! Compares the in-memory broker with a simple model, on a virtual clock.
//!
//! proptest generates sequences of publishes, consumers, settlements, lost connections and passing
//! time. It shrinks a failing sequence, prints it, and stores its seed next to this file. `rules` has single examples.

mod reference;
mod rules;
mod system;

use proptest::prelude::*;
use proptest_state_machine::prop_state_machine;

use crate::system::BrokerTest;

prop_state_machine! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        max_shrink_iters: 20_000,
        ..ProptestConfig::default()
    })]

    #[test]
    fn broker_behaves_like_the_model(sequential 1..80 => BrokerTest);
}

prop_state_machine! {
    #![proptest_config(ProptestConfig {
        cases: 672,
        max_shrink_iters: 20_000,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "takes ten seconds"]
    fn broker_behaves_like_the_model_in_more_cases(sequential 1..80 => BrokerTest);
}
