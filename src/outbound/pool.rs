//! The threads of one target, and the account for the memory that their calls hold.

use engine::io::ThreadPool;
use hamster_client::net::replies::Account;

/// A thread pool with a memory account. Its queue needs no limit of its own, because each caller waits for its call to
/// finish.
pub struct Pool {
    threads: ThreadPool,
    account: Account,
}

impl Pool {
    pub fn new(name: &'static str, threads_max: usize) -> Pool {
        Pool {
            threads: ThreadPool::new(name, threads_max),
            account: Account::default(),
        }
    }

    /// Runs a call as [`ThreadPool::run_cancellable`] does, and charges its replies to the account.
    ///
    /// # Errors
    /// Fails if no thread can be started, or if the call panics.
    pub fn run<T, F>(&self, call: F) -> impl Future<Output = Result<T, String>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    {
        let account = self.account.clone();
        let result = self
            .threads
            .run_cancellable(move |is_cancelled| account.call(|| call(is_cancelled)));
        async move {
            result
                .await
                .map_err(|error| format!("cannot start a thread ({error}): check `ulimit -u`"))?
        }
    }
}
