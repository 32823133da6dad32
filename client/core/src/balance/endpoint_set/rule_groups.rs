//! Pickers for requests that match a routing rule.

use std::sync::Arc;

use rand::Rng;

use crate::balance::endpoint::{Connection, Endpoint};
use crate::balance::endpoint_set::EndpointSet;
use crate::balance::fallback::CandidateGroup;
use crate::balance::picker::{Picker, PickerSource};
use crate::balance::picker_config::PickerConfig;
use crate::sticky::BUCKETS;

type GroupPicker<C> = (Arc<str>, Picker<Arc<Endpoint<C>>>);

impl<C: Connection> EndpointSet<C> {
    /// Builds a single-group picker for each group targeted by a rule.
    ///
    /// These pickers share the main picker's connections, but report their load separately.
    pub(super) fn rule_pickers(
        &mut self,
        config: &PickerConfig<'_>,
        rng: &mut impl Rng,
    ) -> Box<[GroupPicker<C>]> {
        let view = &self.view;
        self.rule_states
            .retain(|group, _| view.rules.targets(group));

        let mut pickers = Vec::new();
        for group in view
            .groups
            .iter()
            .filter(|group| view.rules.targets(&group.name))
        {
            let load = self.loads.by_rule(&group.name);
            let mut candidates = self.candidates(group);
            let mut endpoints = Vec::with_capacity(candidates.len());
            for candidate in &mut candidates {
                candidate.target = Arc::new(candidate.target.with_group_load(Arc::clone(&load)));
                endpoints.push(Arc::clone(&candidate.target));
            }

            let target_group = CandidateGroup {
                name: Arc::clone(&group.name),
                state: group.state,
                weight: BUCKETS.into(),
                candidates,
            };
            let state = self.rule_states.entry(Arc::clone(&group.name));
            let picker = Picker::new(vec![target_group], config, state.or_default(), rng);

            let source = PickerSource {
                view: Arc::clone(view),
                endpoints: endpoints.into(),
            };
            pickers.push((Arc::clone(&group.name), picker.with_source(source)));
        }

        pickers.into()
    }
}
