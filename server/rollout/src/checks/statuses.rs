//! The check `statuses`: the canary returns no more client errors and redirects in place of
//! successes. Each class has the rules of `failures`, and half of the evidence.

use prost::Message;
use trimtab_load::rate::Fault;

use super::failures::Failures;
use crate::check::{Assessment, Check, Context, Start};
use crate::sample::Interval;
use crate::step::Step;

#[derive(Debug)]
struct Statuses([Failures; 2]);

#[derive(Message)]
struct State {
    #[prost(bytes, tag = "1")]
    client_errors: Vec<u8>,
    #[prost(bytes, tag = "2")]
    redirects: Vec<u8>,
}

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    let state: State = start.decode();
    let classes = [
        (Fault::ClientError, &state.client_errors),
        (Fault::Redirect, &state.redirects),
    ];
    Box::new(Statuses(classes.map(|(fault, state)| {
        Failures::new(fault, &Start { state, ..*start })
    })))
}

impl Check for Statuses {
    fn begin_step(&mut self, step: &Step) {
        self.0.iter_mut().for_each(|class| class.begin_step(step));
    }

    fn add(&mut self, context: &Context<'_>, interval: &Interval<'_>) {
        let interval = interval.served.as_deref().unwrap_or(interval);
        self.0
            .iter_mut()
            .for_each(|class| class.add(context, interval));
    }

    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        let [mut both, redirects] = self.0.each_mut().map(|class| class.assess(context));
        if redirects.answer > both.answer || both.message.is_empty() {
            (both.answer, both.message) = (redirects.answer, redirects.message);
        }
        if redirects.evidence > both.evidence {
            both.rejection = redirects.rejection;
        }
        both.evidence = both.evidence.midpoint(redirects.evidence);
        both.must_store |= redirects.must_store;
        // Most services have no redirects.
        both.figures.extend(
            redirects
                .figures
                .into_iter()
                .filter(|figure| figure.canary() + figure.control() > 0.0),
        );
        both
    }

    fn state(&self) -> Vec<u8> {
        let [client_errors, redirects] = self.0.each_ref().map(Check::state);
        State {
            client_errors,
            redirects,
        }
        .encode_to_vec()
    }
}
