//! The check `responses`: the responses of no method have collapsed, as empty pages with 200 do.

use prost::Message;
use trimtab_load::table::Method;
use trimtab_proto::calls::Status;
use trimtab_proto::v1::FigureUnit;

use crate::check::{Answer, Assessment, Check, Context, Start, figure};
use crate::figures::{Compared, Waited, not_judged};
use crate::sample::Interval;
use crate::statistics::method_means::MethodMeans;
use crate::step::Step;

/// The canary's responses must have this part of the size of the control's.
const PART_MIN: f64 = 0.1;

#[derive(Debug)]
struct Responses {
    /// The sizes are negative, because less is worse.
    sizes: MethodMeans,
    waited: Waited,
}

pub(super) fn start(start: &Start<'_>) -> Box<dyn Check> {
    Box::new(Responses {
        sizes: MethodMeans::new(|row| row.status == Status::OK, |sums| -(sums.bytes as f64)),
        waited: start.decode(),
    })
}

impl Check for Responses {
    fn begin_step(&mut self, _: &Step) {
        self.sizes.clear();
        self.waited.clear();
    }

    fn add(&mut self, _: &Context<'_>, interval: &Interval<'_>) {
        self.sizes.add(interval);
    }

    fn assess(&mut self, context: &Context<'_>) -> Assessment {
        let methods = self.sizes.methods();
        let compared = methods
            .iter()
            .filter_map(|method| self.compare(method))
            .collect();
        let (answer, figures) = self.waited.judge(context, Vec::new(), compared);
        let answer = answer.unwrap_or_else(|| {
            let rare = Vec::from_iter(
                methods
                    .iter()
                    .filter(|method| !self.sizes.has_enough(&[method])),
            );
            if self.sizes.sum[1].rows().all(|row| row.sums.bytes == 0) {
                (
                    Answer::NotJudged,
                    "no size of a response was reported. The client crate and Envoy report it"
                        .to_owned(),
                )
            } else if rare.len() == methods.len() {
                (
                    Answer::NotJudged,
                    "no method had enough successful calls".to_owned(),
                )
            } else {
                (
                    Answer::Passed,
                    not_judged(rare.into_iter().map(AsRef::as_ref)),
                )
            }
        });
        Assessment::new(answer, figures)
    }

    fn state(&self) -> Vec<u8> {
        self.waited.encode_to_vec()
    }
}

impl Responses {
    fn compare(&self, method: &Method) -> Option<Compared> {
        let (sizes, standing) = self
            .sizes
            .compare(&[method], |[canary, control]| canary > PART_MIN * control)?;
        let [canary, control] = sizes.map(f64::abs);
        Some(Compared {
            figure: figure(
                method,
                FigureUnit::Bytes,
                [canary, control, PART_MIN * control].map(Some),
            ),
            subject: format!("mean response size for {method}"),
            standing,
        })
    }
}
