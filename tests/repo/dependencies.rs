//! Checks the dependencies offline, from `Cargo.lock`.
//!
//! Every package must come from crates.io with a checksum, and crates that touch keys or parse untrusted bytes must
//! exist in one version. Licences and known vulnerabilities are left to cargo-deny (see deny.toml).

const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Crates that hold keys, check signatures or parse untrusted bytes. With two versions of such a crate, a security
/// update could fix one version and leave the other in use.
const SINGLE_VERSION: [&str; 23] = [
    "clap",
    "fjall",
    "futures-rustls",
    "hex",
    "httparse",
    "jiff",
    "md-5",
    "openraft",
    "percent-encoding",
    "prost",
    "quick-xml",
    "rcgen",
    "ring",
    "rustix",
    "rustls",
    "rustls-pki-types",
    "rustls-webpki",
    "serde_json",
    "sha1",
    "subtle",
    "untrusted",
    "x509-parser",
    "zeroize",
];

/// Old versions that are tolerated: crate, version, and the dependencies that may use it. Our own crates must not.
const OLD_VERSIONS: [(&str, &str, &[&str]); 8] = [
    // The messages of SCRAM.
    ("base64", "0.22", &["rsasl"]),
    // Names of quorum trees inside of the consensus library, and SCRAM at a Kafka broker.
    ("sha2", "0.10", &["quorum-set", "rsasl"]),
    ("hmac", "0.12", &["pbkdf2", "rsasl"]),
    // The trait that CRCs implement, and those of SCRAM.
    (
        "digest",
        "0.10",
        &["crc-fast", "sha2", "blake2", "hmac", "pbkdf2", "rsasl"],
    ),
    // The system's random bytes, for the keys that ring makes and for the nonces of SCRAM.
    ("getrandom", "0.2", &["ring", "rand_core"]),
    // Perfect hashes of time zone names, made when the consensus library is built. The Kafka client's nonces and jitter.
    ("rand", "0.8", &["phf_generator", "rsasl", "rskafka"]),
    ("rand_core", "0.6", &["rand", "rand_chacha"]),
    ("crypto-common", "0.1", &["digest"]),
];

/// A package of a lock file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Package {
    name: String,
    version: String,
    source: Option<String>,
    checksum: Option<String>,
    /// `name`, or `name version` if there are several versions.
    dependencies: Vec<String>,
}

fn packages(lock: &str) -> Vec<Package> {
    let mut found = Vec::new();
    for block in lock.split("[[package]]\n").skip(1) {
        let mut package = Package::default();
        for line in block.lines() {
            let text = |value: &str| value.trim_matches('"').to_owned();
            match line.split_once(" = ") {
                Some(("name", value)) => package.name = text(value),
                Some(("version", value)) => package.version = text(value),
                Some(("source", value)) => package.source = Some(text(value)),
                Some(("checksum", value)) => package.checksum = Some(text(value)),
                Some(_) => {}
                None if line.starts_with(" \"") => {
                    package
                        .dependencies
                        .push(line.trim_matches([' ', '"', ',']).to_owned());
                }
                None => {}
            }
        }
        found.push(package);
    }
    found
}

/// Reports packages that come from neither this repository nor crates.io, and packages without a checksum.
fn untrusted_sources(packages: &[Package]) -> Vec<String> {
    let is_trusted = |package: &&Package| match (&package.source, &package.checksum) {
        (None, None) => package.name == "hamster" || package.name.starts_with("hamster-"),
        (Some(source), Some(checksum)) => {
            source == CRATES_IO
                && checksum.len() == 64
                && checksum.bytes().all(|b| b.is_ascii_hexdigit())
        }
        _ => false,
    };
    packages
        .iter()
        .filter(|package| !is_trusted(package))
        .map(|p| format!("{} {}: {:?}", p.name, p.version, p.source))
        .collect()
}

/// Reports watched crates that exist in several versions, are missing, or are used in an old version by an unlisted
/// crate.
fn duplicate_versions(packages: &[Package]) -> Vec<String> {
    let mut found = Vec::new();
    let versions_of = |name: &str| {
        packages
            .iter()
            .filter(|p| p.name == name)
            .map(|p| p.version.as_str())
            .collect::<Vec<_>>()
    };
    for name in SINGLE_VERSION {
        let versions = versions_of(name);
        if versions.len() != 1 {
            found.push(format!(
                "{name} exists as {versions:?}, expected one version"
            ));
        }
    }
    for (name, old, users) in OLD_VERSIONS {
        for version in versions_of(name) {
            let is_old = version.starts_with(&format!("{old}."));
            let exact = format!("{name} {version}");
            let used = packages.iter().filter(|p| p.dependencies.contains(&exact));
            let unlisted: Vec<&str> = used
                .map(|p| p.name.as_str())
                .filter(|user| is_old && !users.contains(user))
                .collect();
            if !unlisted.is_empty() {
                found.push(format!("{exact} is also used by {unlisted:?}"));
            }
        }
        let new = versions_of(name)
            .into_iter()
            .filter(|version| !version.starts_with(&format!("{old}.")))
            .count();
        if new > 1 {
            found.push(format!("{name} exists as {:?}", versions_of(name)));
        }
    }
    found
}

fn lock() -> Vec<Package> {
    let packages = packages(
        &std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.lock")).unwrap(),
    );
    assert!(packages.len() > 50, "cannot parse Cargo.lock");
    packages
}

#[test]
fn every_package_comes_from_crates_io_with_a_checksum() {
    assert_eq!(untrusted_sources(&lock()), Vec::<String>::new());
}

#[test]
fn crates_that_touch_keys_or_untrusted_bytes_exist_once() {
    assert_eq!(duplicate_versions(&lock()), Vec::<String>::new());
}

/// Tests of the detectors.
mod detectors {
    use super::*;

    fn lock(extra: &str) -> Vec<Package> {
        let sum = "a".repeat(64);
        let one = |name: &str, version: &str| {
            format!(
                "[[package]]\nname = \"{name}\"\nversion = \"{version}\"\nsource = \"{CRATES_IO}\"\nchecksum = \"{sum}\"\n\n"
            )
        };
        let mut text = SINGLE_VERSION.map(|name| one(name, "1.0.0")).concat();
        text += &one("sha2", "0.11.1");
        packages(&format!("version = 4\n\n{text}{extra}"))
    }

    #[test]
    fn read_a_lock_file() {
        let found = packages(
            "version = 4\n\n[[package]]\nname = \"a\"\nversion = \"1.2.3\"\ndependencies = [\n \"b\",\n \"c 0.1.0\",\n]\n",
        );
        let dependencies = vec!["b".to_owned(), "c 0.1.0".to_owned()];
        let want = Package {
            name: "a".into(),
            version: "1.2.3".into(),
            dependencies,
            ..Package::default()
        };
        assert_eq!(found, [want]);
    }

    #[test]
    fn detect_untrusted_sources() {
        let package = |name: &str, lines: &str| {
            format!("[[package]]\nname = \"{name}\"\nversion = \"1.0.0\"\n{lines}\n")
        };
        assert_eq!(
            untrusted_sources(&lock(&package("hamster-s3", ""))).len(),
            0
        );
        let source =
            |source: &str, sum: &str| format!("source = \"{source}\"\nchecksum = \"{sum}\"\n");
        for extra in [
            package("stranger", ""),
            package("a", &format!("source = \"{CRATES_IO}\"\n")),
            package("a", &source(CRATES_IO, "abc")),
            package(
                "a",
                &source("registry+https://example.com/index", &"a".repeat(64)),
            ),
            package("a", "source = \"git+https://example.com/a?rev=1#1\"\n"),
        ] {
            assert_eq!(untrusted_sources(&lock(&extra)).len(), 1, "{extra}");
        }
    }

    #[test]
    fn detect_duplicate_versions() {
        let package = |name: &str, version: &str, dependency: &str| {
            format!(
                "[[package]]\nname = \"{name}\"\nversion = \"{version}\"\ndependencies = [\n \"{dependency}\",\n]\n\n"
            )
        };
        assert_eq!(duplicate_versions(&lock("")), Vec::<String>::new());
        assert_eq!(
            duplicate_versions(&lock(&package("rustls", "0.22.0", "x"))).len(),
            1
        );
        let old = package("sha2", "0.10.9", "digest 0.10.7");
        assert_eq!(
            duplicate_versions(&lock(&format!(
                "{old}{}",
                package("quorum-set", "1.0.0", "sha2 0.10.9")
            )))
            .len(),
            0
        );
        assert_eq!(
            duplicate_versions(&lock(&format!(
                "{old}{}",
                package("hamster-s3", "1.0.0", "sha2 0.10.9")
            )))
            .len(),
            1
        );
        assert_eq!(
            duplicate_versions(&lock(&package("sha2", "0.12.0", "x"))).len(),
            1
        );
        assert_eq!(
            duplicate_versions(&lock("")[1..]).len(),
            1,
            "a watched crate that is no longer used must be removed from the list"
        );
    }
}
