//! Fuzzes the parsers of lifecycle rules, CORS rules, websites, notifications, replication, ACLs, object ownership and
//! the public access block. Memory is proportional to the document, and accepted rules survive a round trip.
#![no_main]

use futures_lite::future::block_on;
use hamster_fuzz::bounded;
use libfuzzer_sys::fuzz_target;
use s3::xml::{acl, cors, lifecycle, notification, replication, website};

fuzz_target!(|document: &[u8]| {
    let limit = 128 * document.len() + 65_536;
    let mut written = Vec::new();
    if let Ok(rules) = bounded(limit, || block_on(lifecycle::parse(document))) {
        assert!((1..=1000).contains(&rules.len()) && rules.iter().all(|rule| rule.days != Some(0)));
        lifecycle::write(&rules, &mut written);
        assert_eq!(block_on(lifecycle::parse(&written)), Ok(rules));
    } else if let Ok(rules) = bounded(limit, || block_on(cors::parse(document))) {
        cors::write(&rules, &mut written);
        assert_eq!(block_on(cors::parse(&written)), Ok(rules));
    } else if let Ok(site) = bounded(limit, || block_on(website::parse(document))) {
        website::write(&site, &mut written);
        assert_eq!(block_on(website::parse(&written)), Ok(site));
    } else if let Ok(rules) = bounded(limit, || block_on(notification::parse(document))) {
        notification::write(&rules, &mut written);
        assert_eq!(block_on(notification::parse(&written)), Ok(rules));
    } else if let Ok(rules) = bounded(limit, || block_on(replication::parse(document))) {
        replication::write(&rules, &mut written);
        assert_eq!(block_on(replication::parse(&written)), Ok(rules));
    } else if let Ok(block) = bounded(limit, || block_on(acl::parse_block(document))) {
        acl::write_block(block, &mut written);
        assert_eq!(block_on(acl::parse_block(&written)), Ok(block));
    }
    assert!(
        bounded(limit, || block_on(acl::parse(document)))
            .ok()
            .is_none_or(|acl| acl.grants < 256)
    );
    let _ = bounded(limit, || block_on(acl::parse_ownership(document)));
});
