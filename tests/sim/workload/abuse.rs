//! Misbehaving clients: they send garbage, abandon a request or stall in the middle of it, or slowly send many long
//! request heads.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Fault, Random, control};
use engine::io::{Stream, sleep, spawn};
use engine::limits::INPUT_BUDGET_BYTES;

use super::{Shared, object};
use crate::sign::encode_path;

/// The size of a long head, below the server's limit.
const LONG_HEAD_BYTES: usize = 60_000;

/// Sends the beginning of a long head, and later its end.
async fn send_long_head(shared: Rc<Shared>, mut random: Random) {
    let Ok(mut stream) = Stream::connect(shared.any_address(&mut random)).await else {
        return;
    };
    let filler =
        "x".repeat(random.between(LONG_HEAD_BYTES as u64 / 2, LONG_HEAD_BYTES as u64) as usize);
    for part in [
        "GET / HTTP/1.1\r\nhost: s3.example\r\nx: ",
        &filler,
        "\r\n\r\n",
    ] {
        sleep(Duration::from_millis(random.below(700))).await;
        if stream.write_all(part.as_bytes()).await.is_err() {
            return;
        }
    }
    sleep(Duration::from_millis(random.below(700))).await;
}

/// Sends malformed requests until the run stops.
pub async fn abuse(shared: Rc<Shared>, mut random: Random) {
    while !shared.stop.get() {
        sleep(Duration::from_micros(random.between(1000, 400_000))).await;
        let Ok(mut stream) = Stream::connect(shared.any_address(&mut random)).await else {
            continue;
        };
        control::record_fault(Fault::Garbage, "a client");
        if random.one_in(20) {
            // Together these heads exceed a core's input budget.
            for _ in 0..3 * INPUT_BUDGET_BYTES / LONG_HEAD_BYTES {
                spawn(send_long_head(shared.clone(), control::random()));
            }
        }
        let mut bytes = vec![0; random.index(3000)];
        random.fill(&mut bytes);
        let path = encode_path(&object(shared.keys[random.index(shared.keys.len())]));
        let start = match random.below(5) {
            0 => String::new(),
            1 => {
                format!("PUT {path} HTTP/1.1\r\nhost: s3.example\r\ncontent-length: 100000\r\n\r\n")
            }
            2 => format!("GET {path} HTTP/1.1\r\nhost: s3.example\r\nx: "),
            3 => "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\nhost: x\r\n\r\nffffffffffff\r\n"
                .to_owned(),
            _ => format!(
                "DELETE {path} HTTP/1.1\r\nhost: s3.example\r\nauthorization: AWS4-HMAC-SHA256 x\r\n\r\n"
            ),
        };
        let _ = stream.write_all(start.as_bytes()).await;
        let _ = stream.write_all(&bytes).await;
        if random.one_in(4) {
            let _ = stream.close().await;
        }
        if random.one_in(2) {
            sleep(Duration::from_millis(random.between(1, 2000))).await;
        }
    }
}
