//! A bounded pool of threads for blocking calls. Threads start when they are needed, and end when they are idle.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine::io::spawn_thread;
use hamster_client::net::replies::Account;

const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

type Call = Box<dyn FnOnce() + Send>;

/// The pool. Its callers bound its queue: each waits for its call.
pub struct Pool {
    name: &'static str,
    threads_max: usize,
    account: Account,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    has_calls: Condvar,
}

#[derive(Default)]
struct State {
    calls: VecDeque<Call>,
    threads: usize,
    idle_threads: usize,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a call. `None` means that the thread must end.
    fn next_call(&self) -> Option<Call> {
        let mut state = self.state();
        state.idle_threads += 1;
        let waited = self
            .has_calls
            .wait_timeout_while(state, IDLE_TIMEOUT, |state| state.calls.is_empty());
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.idle_threads -= 1;
        let call = state.calls.pop_front();
        if call.is_none() {
            state.threads -= 1;
        }
        call
    }
}

impl Pool {
    pub fn new(name: &'static str, threads_max: usize) -> Pool {
        Pool {
            name,
            threads_max,
            account: Account::default(),
            shared: Arc::default(),
        }
    }

    /// Runs a call on a thread. The call is given a function that tells whether its future was dropped, and does not begin if so.
    ///
    /// # Errors
    /// No thread can be started, or the call has panicked.
    pub fn run<T, F>(&self, call: F) -> impl Future<Output = Result<T, String>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    {
        let (sender, result) = flume::bounded(1);
        let account = self.account.clone();
        let queued = self.queue(Box::new(move || {
            if !sender.is_disconnected() {
                // The send fails only if nobody waits any more.
                let _ = sender.send(account.call(|| call(&|| sender.is_disconnected())));
            }
        }));
        async move {
            queued?;
            result
                .recv_async()
                .await
                .map_err(|_| "a thread has ended unexpectedly".to_owned())?
        }
    }

    fn queue(&self, call: Call) -> Result<(), String> {
        let mut state = self.shared.state();
        if state.calls.len() >= state.idle_threads && state.threads < self.threads_max {
            let shared = self.shared.clone();
            let started = spawn_thread(self.name, move || {
                while let Some(call) = shared.next_call() {
                    call();
                }
            });
            match started {
                Ok(_) => state.threads += 1,
                Err(error) if state.threads == 0 => {
                    return Err(format!(
                        "cannot start a thread ({error}): check `ulimit -u`"
                    ));
                }
                Err(error) => tracing::warn!(%error, "cannot start a further thread for a target"),
            }
        }
        state.calls.push_back(call);
        drop(state);
        self.shared.has_calls.notify_one();
        Ok(())
    }
}
