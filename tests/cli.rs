//! Tests of the binary's command line: help, errors, exit codes, start and stop.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

fn hamster(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hamster"));
    command
        .args(arguments)
        .env_remove("HAMSTER_ACCESS_KEY_ID")
        .env_remove("HAMSTER_SECRET_ACCESS_KEY");
    command
}

fn run(arguments: &[&str]) -> Output {
    hamster(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Asserts a refusal: this exit code, one line, and each of these words in the line.
#[track_caller]
fn refused(output: &Output, code: i32, words: &[&str]) {
    let line = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{line}");
    assert_eq!(line.trim_end().lines().count(), 1, "{line}");
    for word in words {
        assert!(line.contains(word), "{word} is not in {line}");
    }
}

/// Asserts that clap rejects a command line, with each of these words in its message.
#[track_caller]
fn rejected(arguments: &[&str], words: &[&str]) {
    let output = run(arguments);
    let message = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(message.starts_with("error: "), "{message}");
    for word in words {
        assert!(message.contains(word), "{word} is not in {message}");
    }
}

/// A serving process, killed when the test ends.
struct Node {
    child: Child,
    /// The standard output up to the ready line.
    printed: String,
}

impl Node {
    /// Starts `command` and waits until it prints a line with `mark`.
    fn start(mut command: Command, mark: &str) -> Node {
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .unwrap();
        let mut node = Node {
            child,
            printed: String::new(),
        };
        let mut lines = BufReader::new(node.child.stdout.take().unwrap()).lines();
        loop {
            let line = lines
                .next()
                .expect("a line before the process ends")
                .unwrap();
            node.printed.push_str(&line);
            node.printed.push('\n');
            if line.contains(mark) {
                return node;
            }
        }
    }

    fn terminate(&mut self) -> Option<i32> {
        let pid = rustix::process::Pid::from_raw(self.child.id() as i32).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        self.child.wait().unwrap().code()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

const PORTS: [&str; 6] = [
    "-s3",
    "127.0.0.1:0",
    "-listen",
    "127.0.0.1:0",
    "-admin",
    "127.0.0.1:0",
];

fn serve(data: &Path, more: &[&str]) -> Command {
    let mut command = hamster(&[
        "serve",
        "--cores",
        "1",
        "--data-dir",
        data.to_str().unwrap(),
    ]);
    command.args(PORTS).args(more);
    command
        .env("HAMSTER_ACCESS_KEY_ID", "key")
        .env("HAMSTER_SECRET_ACCESS_KEY", "a-secret-of-mine");
    command
}

fn init(data: &Path) -> Output {
    run(&[
        "init",
        "-data-dir",
        data.to_str().unwrap(),
        "--zone",
        "z1",
        "--capacity",
        "10TiB",
    ])
}

#[test]
fn help_lists_the_commands_in_every_spelling_and_version_prints_one_line() {
    for spelling in [&["help"][..], &["--help"], &["-help"], &["-h"], &[]] {
        let output = run(spelling);
        assert!(output.status.success());
        let text = text(&output.stdout);
        for command in [
            "init",
            "token",
            "join",
            "serve",
            "quickstart",
            "status",
            "metrics",
            "version",
            "help",
        ] {
            assert!(
                text.contains(&format!("  {command} ")),
                "{command} is not in {text}"
            );
        }
    }
    for spelling in ["version", "--version", "-V"] {
        assert_eq!(
            text(&run(&[spelling]).stdout),
            format!("hamster {}\n", env!("CARGO_PKG_VERSION"))
        );
    }
    let flags = text(&run(&["help", "serve"]).stdout);
    let all = "--data-dir --s3 --no-s3 --s3-health --trust-proxy --listen --admin --region --domain --cores --cpus";
    for flag in all.split(' ') {
        assert!(flags.contains(flag), "{flag} is not in {flags}");
    }
}

#[test]
fn the_short_help_has_only_the_common_flags() {
    for command in ["serve", "quickstart"] {
        let short = text(&run(&[command, "-h"]).stdout);
        let flags = short.lines().filter(|line| line.starts_with("      --"));
        assert!((10..20).contains(&flags.count()), "{short}");
        assert!(short.contains("\nS3:\n"), "{short}");
        assert!(!short.contains("--website"), "{short}");
        assert!(text(&run(&[command, "--help"]).stdout).contains("--website"));
    }
}

#[test]
fn help_explains_a_command_and_never_runs_it() {
    let create = text(&run(&["help", "key", "create"]).stdout);
    assert!(create.contains("Usage: hamster key create"), "{create}");
    assert!(create.contains("--policy"), "{create}");
    let backup = text(&run(&["help", "backup", "file"]).stdout);
    assert!(backup.contains("Usage: hamster backup"), "{backup}");
}

#[test]
fn help_fits_the_terminal_and_shows_no_value_of_a_variable() {
    for arguments in [&["-h"][..], &["serve", "-h"], &["serve", "--help"]] {
        let output = hamster(arguments)
            .env("COLUMNS", "80")
            .env("HAMSTER_MASTER_KEY_COMMAND", "echo a-secret-of-mine")
            .env("HAMSTER_TOKEN", "a-secret-of-mine")
            .output();
        let help = text(&output.unwrap().stdout);
        assert!(help.contains("Usage: hamster"), "{help}");
        assert!(
            help.lines().all(|line| line.trim_end().len() <= 80),
            "{help}"
        );
        assert!(!help.contains("a-secret-of-mine"), "{help}");
    }
}

#[test]
fn manual_pages_and_completions_cover_the_commands() {
    let dir = tempfile::tempdir().unwrap();
    run(&["help", "--man", dir.path().to_str().unwrap()]);
    for page in ["hamster.1", "hamster-serve.1", "hamster-key-create.1"] {
        assert!(dir.path().join(page).exists(), "{page}");
    }
    let serve = std::fs::read_to_string(dir.path().join("hamster-serve.1")).unwrap();
    assert!(serve.contains("Format of the access log"), "{serve}");
    assert!(text(&run(&["completions", "bash"]).stdout).contains("--website-domain"));
}

#[test]
fn a_typing_mistake_gets_a_suggestion() {
    rejected(&["server"], &["similar", "'serve'"]);
    rejected(&["stauts"], &["similar", "'status'"]);
    rejected(&["help", "stauts"], &["similar", "'status'"]);
    rejected(&["key", "craete"], &["similar", "'create'"]);
    rejected(&["serve", "-data-dri", "x"], &["similar", "'--data-dir'"]);
}

#[test]
fn other_words_for_a_rewind_lead_to_it() {
    let tip = [
        "point-in-time recovery",
        "'hamster rewind BUCKET --to TIME'",
    ];
    for arguments in [&["restore", "photos"][..], &["undo"], &["help", "restore"]] {
        rejected(arguments, &tip);
        assert!(!text(&run(arguments).stderr).contains("similar"));
    }

    for arguments in [&["help"][..], &["help", "history"], &["help", "rewind"]] {
        assert!(text(&run(arguments).stdout).contains("point-in-time recovery"));
    }
}

#[test]
fn an_error_shows_the_usage_of_its_command() {
    rejected(&["key", "create"], &["<NAME>", "Usage: hamster key create"]);
    rejected(&["drain"], &["--node", "Usage: hamster drain"]);
    rejected(&["serve", "--bogus"], &["--bogus", "Usage: hamster serve"]);
}

#[test]
fn flags_that_do_not_fit_together_are_rejected() {
    rejected(&["serve", "--tls-cert", "x"], &["--tls-key"]);
    rejected(&["serve", "--s3-health-over-bucket"], &["--s3-health"]);
    rejected(
        &["serve", "--no-s3", "--s3", ":1"],
        &["--no-s3", "HAMSTER_*"],
    );
}

#[test]
fn a_wrong_value_is_rejected_with_an_example_or_a_limit() {
    rejected(&["serve", "--s3", "9000"], &["IP:PORT", ":9000"]);
    rejected(&["serve", "--cores", "0"], &["1 to 256"]);
    rejected(&["serve", "--trust-proxy", "10.1.2.3/8"], &["10.0.0.0/8"]);
    rejected(&["serve", "--trust-proxy", "0.0.0.0/0"], &["every client"]);
    rejected(&["serve", "--cpus", "3-1"], &["--cpus", "0-3,8"]);
    rejected(&["serve", "--cpus", "0,0"], &["CPU 0 is listed twice"]);
    rejected(&["token", "--ttl", "0s"], &["30d"]);
    rejected(&["token", "--ttl", "31d"], &["30d"]);
    rejected(&["token", "--address", ":7946"], &["HOST:PORT"]);
    rejected(&["tune", "--out-delay", "0s"], &["at least 1s"]);
    rejected(&["init", "--capacity", "much"], &["10TiB"]);
}

#[test]
fn a_wrong_configuration_is_one_line_and_exit_code_2() {
    refused(
        &run(&["serve", "--s3-health", "/health"]),
        2,
        &["bucket named health", "--s3-health-over-bucket"],
    );
    refused(
        &run(&["serve", "--admin", "127.0.0.1:9000"]),
        2,
        &["--s3", "--admin", "127.0.0.1:9000"],
    );
    refused(&run(&["init", "--zone", "a b"]), 2, &["--zone"]);
    refused(&run(&["serve", "--zone", "a"]), 2, &["--zone", "--token"]);
    refused(&run(&["join"]), 2, &["--token"]);
    refused(
        &run(&["join", "--token", "hamster-join-x"]),
        2,
        &["whole line"],
    );
}

#[test]
fn a_second_init_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let output = init(&data);
    assert!(output.status.success());
    assert!(text(&output.stdout).contains("hamster serve --data-dir"));
    refused(&init(&data), 3, &["already holds a node"]);
}

#[test]
fn serve_refuses_with_one_line_that_says_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    refused(&serve(&data, &[]).output().unwrap(), 3, &["hamster init"]);
    assert!(!data.exists(), "a refusal leaves nothing behind");
    init(&data);

    let bare = run(&["serve", "--data-dir", data.to_str().unwrap()]);
    refused(&bare, 3, &["HAMSTER_ACCESS_KEY_ID", "--no-s3"]);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let mut clash = hamster(&[
        "serve",
        "--no-s3",
        "--cores",
        "1",
        "--admin",
        "127.0.0.1:0",
        "--listen",
        &address,
    ]);
    clash.args(["--data-dir", data.to_str().unwrap()]);
    refused(
        &clash.output().unwrap(),
        3,
        &[&address, "is taken", "--listen"],
    );

    let mut unreadable = serve(&data, &[]);
    unreadable
        .env_remove("HAMSTER_SECRET_ACCESS_KEY")
        .env("HAMSTER_SECRET_ACCESS_KEY_FILE", "/does/not/exist");
    refused(&unreadable.output().unwrap(), 3, &["/does/not/exist"]);

    let no_pem = data.join("identity/node");
    let invalid = serve(
        &data,
        &[
            "--tls-cert",
            no_pem.to_str().unwrap(),
            "--tls-key",
            no_pem.to_str().unwrap(),
        ],
    )
    .output();
    refused(&invalid.unwrap(), 3, &["--tls-cert"]);
    let unwritable = serve(
        &data,
        &[
            "--access-log",
            "json",
            "--access-log-file",
            "/does/not/exist",
        ],
    )
    .output();
    refused(&unwritable.unwrap(), 3, &["/does/not/exist"]);
    assert!(
        !data.join("drives").exists(),
        "a refusal does not record the drives"
    );

    std::fs::remove_file(data.join("identity/node.key")).unwrap();
    refused(&serve(&data, &[]).output().unwrap(), 3, &["node.key"]);
}

#[test]
fn a_node_starts_answers_and_drains_and_one_directory_has_one_node() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    init(&data);
    let mut node = Node::start(serve(&data, &[]), "ready:");

    refused(
        &serve(&data, &[]).output().unwrap(),
        3,
        &["another hamster", "process"],
    );

    let status = run(&["status", "--data-dir", data.to_str().unwrap()]);
    let table = text(&status.stdout);
    assert!(
        status.status.success() && table.contains("z1") && table.contains("10.0 TiB"),
        "{table}"
    );
    let json = run(&["status", "--json", "--data-dir", data.to_str().unwrap()]);
    assert!(text(&json.stdout).contains("\"cluster_id\""));
    let metrics = run(&["metrics", "-data-dir", data.to_str().unwrap()]);
    assert!(text(&metrics.stdout).contains("hamster_ready 1"));

    let admin = node.printed.rsplit("admin ").next().unwrap().trim();
    let mut socket = TcpStream::connect(admin).unwrap();
    socket
        .write_all(b"GET /health/ready HTTP/1.1\r\n\r\n")
        .unwrap();
    let mut reply = String::new();
    socket.read_to_string(&mut reply).unwrap();
    assert!(reply.starts_with("HTTP/1.1 200 "), "{reply}");

    assert_eq!(node.terminate(), Some(0));
    let stopped = run(&["status", "--data-dir", data.to_str().unwrap()]);
    refused(
        &stopped,
        3,
        &["cannot connect to the node", "hamster serve"],
    );
    rejected(&["serve", "--cores", "1", "--cores", "2"], &["--cores"]);
}

#[test]
fn the_commands_of_a_single_node_report_refuse_and_keep_their_settings() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    init(&data);
    let command = |arguments: &[&str]| {
        // These are meant for `serve`.
        let meant_for_serve = [
            ("HAMSTER_NODE", "1"),
            ("HAMSTER_ZONE", "z2"),
            ("HAMSTER_DRIVE", "7"),
        ];
        hamster(arguments)
            .env("HAMSTER_DATA_DIR", &data)
            .envs(meant_for_serve)
            .output()
            .unwrap()
    };
    let said = |arguments: &[&str]| {
        let output = command(arguments);
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout)
    };
    refused(&command(&["can-stop"]), 3, &["cannot connect"]);
    let mut node = Node::start(serve(&data, &[]), "ready:");
    assert!(said(&["scrub"]).contains("no damage"));
    let status = said(&["status"]);
    assert!(
        status.starts_with("health ") && status.contains("tolerates no failure"),
        "{status}"
    );
    assert!(
        status.lines().all(|line| line.chars().count() <= 100),
        "{status}"
    );
    assert_eq!(said(&["profile"]), "profile 1+0 (auto)\n");
    assert!(
        said(&["jobs", "--all"]).contains("oidc-keys")
            && !said(&["jobs"]).contains("oidc-keys")
            && said(&["optimize"]).contains("all objects have")
    );
    assert!(said(&["damaged", "--json"]).contains("\"truncated\": false"));

    let no = command(&["can-stop"]);
    assert!(
        no.status.code() == Some(1) && text(&no.stdout).contains("the only node"),
        "{no:?}"
    );
    refused(&command(&["can-stop", "--node", "9"]), 2, &["no member"]);
    refused(
        &command(&["drain", "--node", "1", "--drive", "7"]),
        1,
        &["no drive with the number"],
    );
    refused(
        &command(&["drain", "--node", "1", "--yes"]),
        1,
        &["no drive would be left"],
    );
    refused(
        &command(&["remove", "--node", "1", "--force", "--yes"]),
        1,
        &["no drive would be left"],
    );
    refused(&command(&["profile", "4+2"]), 1, &["4+2 does not fit"]);

    said(&[
        "tune",
        "--repair-rate",
        "7MiB",
        "--out-delay",
        "90s",
        "--node",
        "1",
        "--host",
        "h2",
    ]);
    assert_eq!(node.terminate(), Some(0));
    let _node = Node::start(serve(&data, &[]), "ready:");
    let settings = said(&["tune", "--node", "1"]);
    for line in [
        "repair-rate 7.0 MiB/s\n",
        "out-delay 1m 30s\n",
        "zone z1, host h2",
    ] {
        assert!(settings.contains(line), "{settings}");
    }
    assert!(said(&["tune", "--out-delay", "default"]).contains("out-delay 10m\n"));
}

/// Runs `hamster token`, and returns the token and the standard error output.
fn token(data: &Path, more: &[&str]) -> (String, String) {
    let output = hamster(&["token", "--data-dir", data.to_str().unwrap()])
        .args(more)
        .output()
        .unwrap();
    let token = text(&output.stdout);
    let notes = text(&output.stderr);
    assert!(
        output.status.success() && token.lines().count() == 1,
        "{token}{notes}"
    );
    (token.trim_end().to_owned(), notes)
}

#[test]
fn a_token_is_issued_offline_and_used_at_a_running_node() {
    let dir = tempfile::tempdir().unwrap();
    let [data, other, new] = ["data", "other", "new"].map(|name| dir.path().join(name));
    init(&data);
    init(&other);
    let (offline, notes) = token(&data, &[]);
    assert!(
        notes.contains("127.0.0.1:7946")
            && notes.contains("--address")
            && notes.contains("--advertise")
    );
    assert_eq!(
        token(
            &data,
            &["--address", "storage.example.com:7946", "--ttl", "14d"]
        )
        .1,
        ""
    );

    let join = |token: &str| {
        run(&[
            "join",
            "--token",
            token,
            "--data-dir",
            new.to_str().unwrap(),
        ])
    };
    refused(&join(&offline[..40]), 2, &["whole line"]);
    assert!(!new.exists(), "a refusal leaves nothing behind");

    // A node that has joined needs no token.
    let foreign = token(&other, &[]).0;
    refused(
        &serve(&data, &["--token", &foreign]).output().unwrap(),
        3,
        &["another cluster", "--data-dir"],
    );
    let mut node = Node::start(serve(&data, &["--token", &offline]), "ready:");
    let second = token(&data, &[]).0;
    refused(
        &join(&second),
        1,
        &["cannot join through", "another --node"],
    );
    let join_as = |name: &str| {
        let path = dir.path().join(name);
        run(&[
            "join",
            "--node",
            name,
            "--token",
            &second,
            "--data-dir",
            path.to_str().unwrap(),
        ])
    };
    let joined = join_as("second");
    assert!(
        joined.status.success() && text(&joined.stdout).contains("number 2"),
        "{joined:?}"
    );
    refused(
        &join_as("third"),
        1,
        &["cannot join through", "another node has joined"],
    );
    assert_eq!(node.terminate(), Some(0));
    refused(&join(&token(&data, &[]).0), 1, &["cannot connect to"]);
}

/// The CPUs that this process may use.
fn allowed_cpus() -> Vec<String> {
    use rustix::thread::{CpuSet, sched_getaffinity};
    let allowed = sched_getaffinity(None).unwrap();
    (0..CpuSet::MAX_CPU)
        .filter(|cpu| allowed.is_set(*cpu))
        .map(|cpu| cpu.to_string())
        .collect()
}

/// The name of each thread of a node, and the CPUs that it may use.
fn threads(node: &Node) -> Vec<(String, String)> {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", node.child.id())).unwrap();
    let thread = |task: std::io::Result<std::fs::DirEntry>| {
        // The thread may have ended since the listing.
        let status = std::fs::read_to_string(task.unwrap().path().join("status")).ok()?;
        let field = |name| {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap()
                .trim()
                .to_owned()
        };
        Some((field("Name:"), field("Cpus_allowed_list:")))
    };
    tasks.filter_map(thread).collect()
}

#[test]
fn all_threads_of_a_node_keep_to_the_cpus_that_it_is_given() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    init(&data);
    let cpu = allowed_cpus().remove(0);
    let start = |more: &[&str]| {
        let mut command = hamster(&["serve", "--no-s3", "--data-dir", data.to_str().unwrap()]);
        command
            .args(["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"])
            .args(more);
        command
    };
    refused(
        &start(&["--cpus", "1023"]).output().unwrap(),
        3,
        &["CPU 1023 is not available", "--cpus"],
    );

    // Without --cores the first start takes one core per CPU of the list.
    let mut node = Node::start(start(&["--cpus", &cpu]), "ready:");
    let threads = threads(&node);
    assert!(threads.iter().all(|(_, cpus)| *cpus == cpu), "{threads:?}");
    assert!(
        threads.len() > 3,
        "cores, the watchdog, the metadata store's threads"
    );
    assert_eq!(node.terminate(), Some(0));
    // The CPU list and the number of cores may change between starts.
    let mut node = Node::start(start(&["--cores", "2"]), "ready:");
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn each_core_is_pinned_to_one_of_the_cpus() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    init(&data);
    let cpus: Vec<_> = allowed_cpus().into_iter().take(2).collect();
    let mut command = hamster(&["serve", "--no-s3", "--data-dir", data.to_str().unwrap()]);
    command.args([
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
        "--cpus",
        &cpus.join(","),
    ]);
    let mut node = Node::start(command, "ready:");
    let mut cores = threads(&node);
    cores.retain(|(name, _)| name.starts_with("core-"));
    cores.sort();
    // A thread that a core has just started has the core's name and CPU until it first runs.
    cores.dedup();
    assert_eq!(
        cores.into_iter().map(|(_, cpus)| cpus).collect::<Vec<_>>(),
        cpus
    );
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_killed_node_restarts_immediately_on_the_same_port() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    init(&data);
    let start = |admin: &str| {
        let mut command = hamster(&[
            "serve",
            "--no-s3",
            "--listen",
            "127.0.0.1:0",
            "--admin",
            admin,
        ]);
        command.args(["--cores", "1", "--data-dir", data.to_str().unwrap()]);
        Node::start(command, "ready:")
    };
    // No other test uses this IP address, so none takes the port while the node is down.
    let first = start("127.255.0.1:0");
    let admin = first
        .printed
        .rsplit("admin ")
        .next()
        .unwrap()
        .trim()
        .to_owned();
    drop(first);
    let mut second = start(&admin);
    assert_eq!(second.terminate(), Some(0));
}

#[test]
fn a_port_without_a_host_listens_on_all_interfaces() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    init(&data);
    let mut command = hamster(&["serve", "--no-s3", "--cores", "1", "--metrics", ":0"]);
    command
        .env("HAMSTER_LISTEN", "127.0.0.1:0")
        .env("HAMSTER_DATA_DIR", &data)
        .env("HAMSTER_ADMIN", ":0");
    let node = Node::start(command, "ready:");
    assert!(
        node.printed.contains("metrics 0.0.0.0:"),
        "{}",
        node.printed
    );
    assert!(node.printed.contains("admin 0.0.0.0:"), "{}", node.printed);
}

#[test]
fn quickstart_prints_lines_to_paste_and_a_second_run_keeps_the_credential() {
    let dir = tempfile::tempdir().unwrap();
    let start = || {
        let mut command = hamster(&["quickstart", "--cores", "1"]);
        command.args(PORTS).current_dir(dir.path());
        Node::start(command, "Ctrl-C")
    };
    let exported = |node: &Node, name: &str| {
        let start = format!("export {name}=");
        let line = node
            .printed
            .lines()
            .find_map(|line| line.strip_prefix(&start))
            .map(str::to_owned);
        line.unwrap_or_else(|| panic!("{name} is not in {}", node.printed))
    };
    let mut first = start();
    assert!(exported(&first, "AWS_ENDPOINT_URL").starts_with("http://127.0.0.1:"));
    assert_eq!(exported(&first, "AWS_REGION"), "us-east-1");
    assert_eq!(exported(&first, "AWS_DEFAULT_REGION"), "us-east-1");
    assert_eq!(first.terminate(), Some(0));
    let mut second = start();
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        assert_eq!(exported(&first, name), exported(&second, name));
    }
    assert_eq!(second.terminate(), Some(0));
}
