//! Fuzzes the handling of a connection's first bytes, which are unauthenticated.

#[path = "../../../server/src/net/socket/opening.rs"]
mod opening;

use tokio::io::ReadBuf;

use self::opening::{Opening, Progress};
use crate::Target;

/// Feeds the input in chunks, using its first byte as the chunk size.
pub const TARGET: Target = Target {
    name: "connection_opening",
    run,
    seeds,
};

fn run(input: &[u8]) -> Option<()> {
    let (piece_bytes, sent) = input.split_first()?;
    let mut opening = Opening::default();
    let mut passed = Vec::new();
    for piece in sent.chunks(usize::from(*piece_bytes).max(1)) {
        opening.receive(piece);
        pass_on(&mut opening, &mut passed);
    }
    let has_request = opening.progress() == Progress::Request;
    opening.receive(&[]);
    pass_on(&mut opening, &mut passed);

    // Every byte must reach the server, though parts of `:authority` may be replaced with dots.
    assert!(!opening.has_more());
    assert_eq!(passed.len(), sent.len());
    let mut pairs = passed.iter().zip(sent);
    assert!(pairs.all(|(passed, sent)| passed == sent || *passed == b'.'));
    has_request.then_some(())
}

fn pass_on(opening: &mut Opening, passed: &mut Vec<u8>) {
    let mut buffer = [0; 16];
    let mut buffer = ReadBuf::new(&mut buffer);
    while opening.read(&mut buffer) {
        passed.extend(buffer.filled());
        buffer.clear();
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let http2: [&[u8]; 4] = [
        b"\x07PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        // An empty SETTINGS frame, and a HEADERS frame.
        b"\0\0\0\x04\0\0\0\0\0",
        b"\0\0\x14\x01\x04\0\0\0\x01",
        b"\x40\x0a:authority\x07a:1,b:2",
    ];
    let http1 = b"\x03GET /metrics HTTP/1.1\r\n\r\n";
    vec![http2.concat(), http1.to_vec()]
}
