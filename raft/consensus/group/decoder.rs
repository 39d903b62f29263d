//! A thread that decodes large entries received from peers. Decoding them on the Raft core would delay every write in
//! the cluster.

use std::io;

use engine::io::{preemption_point, spawn_worker};
use tokio::sync::oneshot;

use crate::consensus::proposal::Proposal;
use crate::limits::{DECODE_ON_CORE_BYTES, DECODE_QUEUE};

type Job = (Vec<Proposal>, oneshot::Sender<crate::Result<()>>);

/// A handle to the decoder thread, which exits when the handle is dropped.
pub struct Decoder(flume::Sender<Job>);

impl Decoder {
    /// Starts the thread.
    pub fn start() -> crate::Result<Decoder> {
        let (jobs, queue) = flume::bounded::<Job>(DECODE_QUEUE);
        let started = spawn_worker("decode", async move || {
            while let Ok((proposals, reply)) = queue.recv_async().await {
                preemption_point().await;
                let result = proposals
                    .iter()
                    .try_for_each(|proposal| proposal.inspect(|_| ()));
                // A send fails only if the request was cancelled.
                let _ = reply.send(result);
            }
        });

        started.map_err(|error| crate::Error::thread("decode", error))?;
        Ok(Decoder(jobs))
    }

    /// Decodes entries before they are validated, unless they are too small to be worth sending to another thread.
    ///
    /// # Errors
    /// Fails if an entry is malformed, or needs a later version of this program.
    pub async fn decode_ahead<'a>(
        &self,
        proposals: impl Iterator<Item = &'a Proposal> + Clone,
    ) -> io::Result<()> {
        let sizes = proposals.clone().map(|proposal| proposal.bytes().len());
        if sizes.sum::<usize>() <= DECODE_ON_CORE_BYTES {
            return Ok(());
        }

        let stopping = || io::Error::other(crate::error::STOPPING);
        let (reply, response) = oneshot::channel();
        let job = (proposals.cloned().collect(), reply);
        self.0.send_async(job).await.map_err(|_| stopping())?;
        let result = response.await.map_err(|_| stopping())?;
        result.map_err(io::Error::other)
    }
}
