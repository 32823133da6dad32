//! The check `cost`: a call to the canary needs not much more CPU, and causes not many more
//! outgoing calls or failures of them.

use trimtab_load::scrape::names::{Figure, Peer};
use trimtab_proto::v1::FigureUnit;

use super::by_metrics::{self, per_call};
use crate::check::{Answer, Check, Context, Start, figure};
use crate::figures::{Compared, Standing};
use crate::metrics::release::Release;

/// Healthy releases needed up to 1.3 times the CPU of their controls, and bad ones from 2 times.
const CPU_FACTOR: f64 = 1.75;

/// Idle work counts too. So the instances of both releases need about the same load.
const LOAD_FACTOR: f64 = 1.5;

/// CPU time is counted in steps of 10 ms. A smaller difference, in seconds, may be chance.
const CPU_DIFFERENCE_MIN: f64 = 0.1;

/// A cold cache can cause one more outgoing call for each call.
const OUTGOING_MARGIN: f64 = 1.0;
const FAILED_MARGIN: f64 = 0.01;

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    by_metrics::start(start, compare)
}

fn compare(context: &Context<'_>) -> (Vec<Compared>, (Answer, String)) {
    let [canary, control] = &context.metrics;
    let both = |figure| {
        Some([
            *canary.counters.get(&figure)?,
            *control.counters.get(&figure)?,
        ])
    };
    let (mut compared, mut remarks) = (Vec::new(), Vec::new());
    for peer in Peer::ALL {
        let noun = Figure::Outgoing(peer).noun();
        let Some(outgoing) = both(Figure::Outgoing(peer)) else {
            let is_new = canary.counters.contains_key(&Figure::Outgoing(peer));
            remarks
                .extend(is_new.then(|| format!("{noun}, because the control has no such series")));
            continue;
        };
        compared.push(per_call(
            noun,
            FigureUnit::Unspecified,
            outgoing,
            [canary.calls, control.calls],
            OUTGOING_MARGIN,
        ));
        if let Some(failed) = both(Figure::Failed(peer)).filter(|_| !outgoing.contains(&0.0)) {
            compared.push(per_call(
                &format!("failed {noun}"),
                FigureUnit::Ratio,
                failed,
                outgoing,
                FAILED_MARGIN,
            ));
        }
    }
    let cpu = both(Figure::Cpu)
        .filter(|[_, control]| *control > 0.0)
        .ok_or_else(|| "a release has no such series".to_owned());
    let has_outgoing = !compared.is_empty() || !remarks.is_empty();
    match cpu.and_then(|seconds| compare_cpu(seconds, canary, control)) {
        Ok(cpu) => compared.insert(0, cpu),
        Err(reason) => remarks.insert(0, format!("CPU time, because {reason}")),
    }
    let answer = match remarks.join("; ") {
        remarks if !remarks.is_empty() => (Answer::NotJudged, format!("not judged: {remarks}")),
        _ if has_outgoing => (Answer::Passed, String::new()),
        _ => (
            Answer::Passed,
            "the metrics have no known series of outgoing calls".to_owned(),
        ),
    };
    (compared, answer)
}

fn compare_cpu(seconds: [f64; 2], canary: &Release, control: &Release) -> Result<Compared, String> {
    let [own, usual] = [
        1e3 * seconds[0] / canary.calls,
        1e3 * seconds[1] / control.calls,
    ];
    let (limit, load) = (
        CPU_FACTOR * usual,
        (canary.calls / canary.seconds) / (control.calls / control.seconds),
    );
    if !(1.0 / LOAD_FACTOR..=LOAD_FACTOR).contains(&load) {
        return Err(format!(
            "each instance of the canary has {load:.1} times the calls of one of the control"
        ));
    }
    if own > limit && canary.is_compiling() {
        return Err(format!(
            "the JVM still compiles. It needs {:.1} times as much for each call",
            own / usual
        ));
    }
    Ok(Compared {
        figure: figure(
            "CPU for a call",
            FigureUnit::Milliseconds,
            [own, usual, limit].map(Some),
        ),
        subject: "CPU time for each call".to_owned(),
        standing: Standing::of(own > limit, || {
            (own - usual) * canary.calls / 1e3 > CPU_DIFFERENCE_MIN
        }),
    })
}
