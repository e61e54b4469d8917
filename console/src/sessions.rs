//! The browsers that are signed in. Each has a random key as its cookie, which is useless after its sign-out.

use std::{collections::VecDeque, sync::Mutex, time::Duration};

use postrider_core::{Env, sync::lock};
use tokio::time::Instant;

use crate::token::Token;

const MAX_SESSIONS: usize = 1_000;
const IDLE_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);

/// What a request may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rights {
    Nothing,
    ReadOnly,
    All,
}

/// The one that was used last is the first.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<VecDeque<Session>>);

struct Session {
    key: Token,
    rights: Rights,
    ends_at: Instant,
}

impl Sessions {
    /// Returns the key of the new session.
    pub(crate) fn open(&self, rights: Rights) -> Token {
        let key = Token::random();
        let mut sessions = lock(&self.0);
        sessions.truncate(MAX_SESSIONS - 1);
        let ends_at = Env::system().deadline(IDLE_TIMEOUT);
        sessions.push_front(Session { key: key.clone(), rights, ends_at });
        key
    }

    /// Extends the session.
    pub(crate) fn rights_of(&self, key: &str) -> Rights {
        let (mut sessions, env) = (lock(&self.0), Env::system());
        sessions.retain(|it| env.now() < it.ends_at);
        let index = sessions.iter().position(|it| it.key.matches(key));
        let Some(session) = index.and_then(|it| sessions.remove(it)) else {
            return Rights::Nothing;
        };
        let rights = session.rights;
        sessions.push_front(Session { ends_at: env.deadline(IDLE_TIMEOUT), ..session });
        rights
    }

    pub(crate) fn close(&self, key: &str) {
        lock(&self.0).retain(|it| !it.key.matches(key));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_session_ends_unless_it_is_used() {
        let sessions = Sessions::default();
        let key = sessions.open(Rights::All);
        for (pause, rights) in [(2, Rights::All), (2, Rights::All), (4, Rights::Nothing)] {
            sleep(IDLE_TIMEOUT * pause / 3).await;
            assert_eq!(sessions.rights_of(key.reveal()), rights);
        }
    }
}
