//! Accounts with origins and stored replies, and projections that lag behind them.
//!
//! | position | event |
//! |---|---|
//! | 1 | `ann` books 500, with each field of an origin |
//! | 2 | `bob` books 200 |
//! | 3 | `gone` books 70. Its erasure has deleted this event |
//! | 4 | `ann` gets a note, without an origin |
//! | 5 | `bob` books 10 |
//! | 6 | `ann` books 30 |
//! | 7 | the erasure of `gone` |
//!
//! | projection | position | what else the store has |
//! |---|---|---|
//! | `balances.v1` | 1 | a row for each account, which the next version has replaced |
//! | `balances.v2` | 5 | a row for each account |
//! | `categories.v1` | 5 | shared rows, their contributions, and the notice of the erasure |
//! | `ledger` | 5 | an SQL table, and the notice of the erasure |
//! | `audit` | 0 | an SQL table that it has failed to clear, and the announcement of a killed instance |
//! | `totals` | 5 | a second view, and a type of event that it has skipped |
//! | `retired` | 5 | the mark of its retirement |

mod model;
mod resume;
mod write;

pub(crate) use self::{
    model::{Account, AccountEvent, WRITER},
    resume::resume,
    write::write,
};
