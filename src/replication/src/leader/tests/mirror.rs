//! The leader of a mirror: copies, refused writes and handovers (LK-6, LK-7, LK-14).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use quorate_metadata::{
    Command, Handover, LinkChange, LinkSettings, MirrorVersion, Outcome, ResumedMirror,
};
use quorate_record::MirrorRange;
use quorate_types::{Acks, Endpoint, LeaderEpoch, LinkName, Offset};

use crate::test_cluster::{Cluster, ID, node};
use crate::{CopyRange, Event, ProduceError, RequestId};

fn link() -> LinkName {
    LinkName::new("old").unwrap()
}

impl Cluster {
    fn change_link(&mut self, change: LinkChange) {
        let outcome = self.apply(Command::AlterLinks(Box::new(change)));
        assert_eq!(outcome, Outcome::Done);
        self.run();
    }

    fn close(&mut self) {
        let settings = LinkSettings {
            bootstrap: vec![Endpoint {
                host: "source".into(),
                port: 9092,
            }],
            source_cluster_id: "source".to_owned(),
            requires_tls: false,
            topics: Vec::new(),
            exclude: Vec::new(),
            groups: Vec::new(),
            replication_factor: 3,
            topic_config: BTreeMap::new(),
            max_rate: None,
            registry: None,
        };
        self.change_link(LinkChange::Create {
            link: link(),
            settings,
        });
        self.change_link(LinkChange::Close {
            link: link(),
            topics: vec![(ID.topic_id, ID.topic_id)],
        });
    }

    /// A cluster whose partition is an empty mirror.
    fn with_mirror() -> Self {
        let mut cluster = Self::new();
        cluster.close();
        let mirrors = vec![ResumedMirror {
            mirror: cluster.mirror_version(),
            handovers: Vec::from_iter(cluster.handover()),
        }];
        cluster.change_link(LinkChange::Resume { mirrors });
        cluster
    }

    fn mirror_version(&self) -> MirrorVersion {
        MirrorVersion {
            topic_id: ID.topic_id,
            state_index: self.image.links().mirror(ID.topic_id).unwrap().state_index,
        }
    }

    fn handover(&self) -> Option<Handover> {
        self.image.links().partition(&ID).unwrap().handover
    }

    fn copy_gap(&mut self, epoch: u32, offsets: Range<u64>) -> Result<(), ProduceError> {
        let offsets = Offset::new(offsets.start)..Offset::new(offsets.end);
        let copy = CopyRange {
            id: RequestId(0),
            leader_epoch: LeaderEpoch::new(epoch),
            range: MirrorRange::gap(offsets).unwrap(),
        };
        self.step(node(self.leader()), Event::Copy(copy));
        self.run();
        self.answers.remove(&0).unwrap().map(drop)
    }

    fn try_to_write(&mut self, producer: Option<(u64, u32)>) -> Result<u64, ProduceError> {
        let request = self.produce(self.leader(), 0, Acks::All, producer);
        self.answers[&request].clone()?;
        Ok(self.offset(request))
    }
}

#[test]
fn a_copy_continues_the_log_in_the_epoch_of_its_fetch() {
    let mut cluster = Cluster::with_mirror();
    let epoch = cluster.leader_epoch();
    assert_eq!(cluster.copy_gap(epoch, 0..10), Ok(()));

    let result = cluster.copy_gap(epoch, 5..20);
    assert!(matches!(result, Err(ProduceError::UnexpectedEnd { .. })));

    cluster.kill(1);
    cluster.fence(1);
    cluster.run();
    let result = cluster.copy_gap(epoch, 10..20);
    assert_eq!(result, Err(ProduceError::NotLeader));

    assert_eq!(cluster.copy_gap(cluster.leader_epoch(), 10..20), Ok(()));
    assert_eq!(cluster.replica(3).log().log_end(), Offset::new(20));
}

#[test]
fn clients_write_only_after_all_replicas_have_confirmed_the_handover() {
    let mut cluster = Cluster::with_mirror();
    assert_eq!(
        cluster.try_to_write(None),
        Err(ProduceError::Mirror(link()))
    );

    cluster.node_mut(3).paused = true;
    let epoch = cluster.leader_epoch();
    cluster.copy_gap(epoch, 0..10).unwrap();
    let mirrors = vec![cluster.mirror_version()];
    cluster.change_link(LinkChange::ForcePromotion { mirrors });

    assert_eq!(cluster.handover(), None);
    assert_eq!(
        cluster.copy_gap(epoch, 10..20),
        Err(ProduceError::NotLeader)
    );
    assert_eq!(
        cluster.try_to_write(None),
        Err(ProduceError::Handover(link()))
    );

    cluster.node_mut(3).paused = false;
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.handover().unwrap().end, Offset::new(10));
    assert_eq!(cluster.try_to_write(None), Ok(10));
}

#[test]
fn a_new_leader_suspects_a_stale_replica_until_all_have_subscribed() {
    let mut cluster = Cluster::with_mirror();
    cluster.node_mut(3).paused = true;
    cluster.kill(1);
    cluster.fence(1);
    cluster.run();
    assert_eq!(cluster.leader(), 2);
    assert!(cluster.replica(2).read_view().may_have_stale_replica);

    cluster.node_mut(3).paused = false;
    cluster.pass(Duration::from_millis(200));
    assert!(!cluster.replica(2).read_view().may_have_stale_replica);
}

#[test]
fn a_closed_topic_still_acknowledges_a_duplicate() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.try_to_write(Some((7, 0))), Ok(0));
    cluster.close();

    assert_eq!(cluster.try_to_write(Some((7, 0))), Ok(0));
    let result = cluster.try_to_write(Some((7, 1)));
    assert_eq!(result, Err(ProduceError::Mirror(link())));
}
