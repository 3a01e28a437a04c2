//! The state of a run with a link.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU16;

use quorate_metadata::Outcome;
use quorate_replication::{ProduceError, RequestId};
use quorate_types::{CoordinatorEpoch, LinkName, NodeId, TopicId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::invariants::links::oracle::LinkOracle;
use crate::links::plan::{LINK_SEEDS, LinkPlan};
use crate::links::source::cluster::Source;
use crate::links::source::history::TopicIndex;
use crate::links::task::{LinkChannel, LinkReply, LinkTask};
use crate::plan::Plan;

/// The link's part of a process.
pub(crate) struct LinkProcess {
    pub(crate) channel: Arc<LinkChannel>,
    pub(crate) fetcher: Option<LinkTask>,
    pub(crate) coordinator: Option<(CoordinatorEpoch, LinkTask)>,
    /// Ends the coordinator's pause between two steps.
    pub(crate) pause: Option<LinkReply<()>>,
    /// The outcomes that wait until the process has the image with this index.
    pub(crate) outcomes: Vec<(usize, LinkReply<Option<Outcome>>, Outcome)>,
}

/// The state of a run that has a link.
pub(crate) struct LinkRun {
    pub(crate) plan: LinkPlan,
    pub(crate) rng: StdRng,
    pub(crate) name: LinkName,
    pub(crate) source: Source,
    pub(crate) oracle: LinkOracle,
    pub(crate) processes: BTreeMap<NodeId, LinkProcess>,
    /// The appends that no replica has answered yet.
    pub(crate) appends: BTreeMap<RequestId, LinkReply<Result<(), ProduceError>>>,
    /// The number in the last topic ID that a coordinator has chosen.
    pub(crate) last_topic_number: Arc<AtomicU16>,
    /// The source's counterpart of each closed topic.
    pub(crate) counterparts: BTreeMap<TopicId, TopicIndex>,
}

impl LinkRun {
    /// Returns `None` unless the seed's run has a link. Adapts the plan to it.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Box<Self>> {
        if !LINK_SEEDS.contains(&seed) {
            return None;
        }

        let mut rng = StdRng::seed_from_u64(seed ^ 0x6c69_6e6b);
        let plan = LinkPlan::draw(&mut rng, plan);
        // The name decides which node coordinates the link.
        let name = format!("link-{}", rng.random_range(0..100));
        Some(Box::new(Self {
            name: LinkName::new(&name).expect("the name is valid"),
            source: Source::new(StdRng::from_rng(&mut rng), plan.clone()),
            oracle: LinkOracle::default(),
            processes: BTreeMap::new(),
            appends: BTreeMap::new(),
            last_topic_number: Arc::new(AtomicU16::new(rng.random_range(1..100) * 100)),
            counterparts: BTreeMap::new(),
            plan,
            rng,
        }))
    }
}
