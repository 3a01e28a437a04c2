//! A link's mirror is copied, fails, is promoted and changes roles. The last image has the link and the mirror.

use quorate_types::{LinkName, Timestamp};

use super::Life;
use crate::apply::tests::groups::group;
use crate::links::tests::{
    M0, MIRROR, SOURCE_TOPIC, as_leader, command, complete_round, config, copy_offset, create_link,
    create_mirror, handover, in_round, link, link_settings, raise_epoch, skip, version,
};
use crate::{LeaderChange, LinkChange, LinkSettings, ResumedMirror, RoundChange};

fn round(life: &mut Life, change: RoundChange) {
    life.run(in_round(&life.image, change));
}

fn lead(life: &mut Life, change: LeaderChange) {
    life.run(as_leader(&life.image, M0, change));
}

pub(super) fn links(life: &mut Life) {
    for id in life.image.brokers().clone().keys() {
        life.unfence(id.get());
    }
    definitions(life);
    copies(life);
    handovers(life);
}

fn definitions(life: &mut Life) {
    let unused = LinkName::new("unused").unwrap();
    for name in [link(), link(), unused.clone()] {
        life.run(create_link(name));
    }
    life.run(command(LinkChange::Delete { link: unused }));

    let settings = LinkSettings {
        exclude: vec!["tmp-.*".to_owned()],
        replication_factor: 1,
        topic_config: config(&[("durability", "page-cache")]),
        max_rate: Some(1 << 20),
        registry: Some("http://registry:8081".to_owned()),
        ..link_settings()
    };
    let link = link();
    life.run(command(LinkChange::Alter { link, settings }));
}

fn copies(life: &mut Life) {
    round(life, create_mirror("compact"));
    life.run(skip(&life.image, 3, 9));
    life.run(raise_epoch(&life.image, 2));

    let update = RoundChange::UpdateMirror {
        mirror: version(&life.image, MIRROR),
        partitions: 1,
        config: config(&[("compression.type", "zstd")]),
        time: Timestamp::from_millis(1),
    };
    round(life, update);
    round(life, copy_offset(9));
    round(life, complete_round(2_000, 2_100));

    lead(life, LeaderChange::Fail("a batch is malformed".to_owned()));
    let mirror = version(&life.image, MIRROR);
    let reason = "the topic was deleted".to_owned();
    round(life, RoundChange::FailMirror { mirror, reason });
    let mirrors = vec![mirror];
    life.run(command(LinkChange::Retry { mirrors }));
}

fn handovers(life: &mut Life) {
    let mirrors = vec![version(&life.image, MIRROR)];
    round(life, RoundChange::Promote { mirrors });
    lead(life, LeaderChange::HandOver(handover(12)));

    life.run(command(LinkChange::Close {
        link: link(),
        topics: vec![(MIRROR, SOURCE_TOPIC)],
    }));
    lead(life, LeaderChange::HandOver(handover(20)));
    let mirrors = vec![ResumedMirror {
        mirror: version(&life.image, MIRROR),
        handovers: vec![handover(20)],
    }];
    life.run(command(LinkChange::Resume { mirrors }));
    life.run(command(LinkChange::AdoptGroups {
        link: link(),
        groups: vec![group()],
    }));

    let mirrors = vec![version(&life.image, MIRROR)];
    life.run(command(LinkChange::ForcePromotion { mirrors }));
    lead(life, LeaderChange::HandOver(handover(25)));
}
