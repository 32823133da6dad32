//! tower's p2c balancer, which tonic's `Channel::balance_list` uses. All services are always ready.
//!
//! In tonic, each call also goes through a queue to the task that owns the balancer. This queue is
//! not measured.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::hint::black_box;
use std::task::{Context, Poll, Waker};

use futures_util::stream::{self, Iter};
use tower::Service;
use tower::balance::p2c::Balance;
use tower::discover::Change;
use tower::load::Constant;

/// A service that responds immediately.
#[derive(Clone, Copy, Debug)]
pub(super) struct Echo;

type Discovered = Result<Change<usize, Constant<Echo, u32>>, Infallible>;

pub(super) fn balancer(endpoints: usize) -> Balance<Iter<std::vec::IntoIter<Discovered>>, ()> {
    let endpoint = |number| Ok(Change::Insert(number, Constant::new(Echo, 1)));
    let endpoints: Vec<Discovered> = (0..endpoints).map(endpoint).collect();
    Balance::new(stream::iter(endpoints))
}

pub(super) fn pick(balancer: &mut impl Service<()>) {
    let mut context = Context::from_waker(Waker::noop());
    if let Poll::Ready(Ok(())) = balancer.poll_ready(&mut context) {
        drop(black_box(balancer.call(())));
    }
}

impl Service<()> for Echo {
    type Response = ();
    type Error = Infallible;
    type Future = Ready<Result<(), Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, (): ()) -> Self::Future {
        ready(Ok(()))
    }
}
