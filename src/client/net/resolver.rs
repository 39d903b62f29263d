//! Resolves host names for outgoing HTTP, and caches the last result for a short time. ureq resolves the name before
//! every request, on a new thread, even if it then reuses an open connection.

use std::time::Duration;

use engine::io::{Instant, now};
use parking_lot::Mutex;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::http::uri::{Authority, Scheme};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

const TTL: Duration = Duration::from_secs(2);

type Origin = (Option<Scheme>, Option<Authority>);

/// The resolver of one client.
#[derive(Debug, Default)]
pub(super) struct CachingResolver {
    last: Mutex<Option<(Origin, ResolvedSocketAddrs, Instant)>>,
}

impl Resolver for CachingResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let origin = (uri.scheme().cloned(), uri.authority().cloned());
        let last = || self.last.lock();

        if let Some((known, addresses, resolved_at)) = &*last()
            && *known == origin
            && resolved_at.elapsed() < TTL
        {
            return Ok(addresses.clone());
        }

        let addresses = DefaultResolver::default().resolve(uri, config, timeout)?;
        *last() = Some((origin, addresses.clone(), now()));
        Ok(addresses)
    }
}
