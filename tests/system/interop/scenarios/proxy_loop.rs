//! Tests loop detection by registering Envoy's own address as an instance.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_until};
use trimtab_tests::process::{Process, command};

use crate::TRIMTAB;
use crate::callers::{Edge, TestEnv};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let fixture = Fixture::single(directory);
    let test_env = TestEnv {
        installs,
        registry: &fixture.registry,
        directory,
    };
    let edge = Edge::start(&test_env, "edge");
    let mut register = command(TRIMTAB);
    register.args(["register", SERVICE, "v1", edge.address(), "--check=none"]);
    register.args(["--endpoints", &fixture.registry.endpoints()]);
    let _instance = Process::start("instance", register, directory, |_| {});
    wait_until("508 Loop Detected", || {
        let mut stream = TcpStream::connect(edge.address()).expect("connected");
        stream
            .set_read_timeout(Some(WAIT_TIMEOUT))
            .expect("a timeout");
        let request = format!("GET / HTTP/1.1\r\nHost: {SERVICE}\r\nx-trimtab-hop: x\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("sent");
        let mut status = [0; 12];
        stream.read_exact(&mut status).expect("a response");
        (&status == b"HTTP/1.1 508").then_some(())
    });
}
