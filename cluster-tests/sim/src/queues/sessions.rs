//! Serves the requests of workers at a node: fetches, acknowledgments and the ends of sessions.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_metadata::Tenant;
use quorate_queue::{
    AcknowledgeType, Acknowledgments, Answer, Assembly, Grant, SessionEnd, WorkerSession,
};
use quorate_record::Batch;
use quorate_types::{MemberId, NodeId, TopicName, TopicPartition};
use rand::RngExt;

use crate::invariants::queues::{DeliveredRecord, LockId};
use crate::queues::continuation::Continuation;
use crate::queues::plan::{DEAD_LETTER_TOPIC, queue_id};
use crate::queues::reads::ChunkResult;
use crate::queues::state::OpenSession;
use crate::trace::note;
use crate::world::World;

/// The response to a fetch, while its records are being read.
struct Response {
    node: NodeId,
    member: MemberId,
    session: WorkerSession,
    grants: Vec<Grant>,
    /// One for each grant that has been begun.
    assemblies: Vec<Assembly>,
    /// The number of further records that fit.
    room: usize,
}

impl World {
    pub(super) fn serve_fetch(
        &mut self,
        node: NodeId,
        member: MemberId,
        max_records: usize,
        max_wait: Duration,
    ) {
        if !self.queue_run().workers.contains_key(&member) {
            return;
        }
        let session = match self.queue_host(node).sessions.get(&member) {
            Some(session) => session.id,
            None => self.with_dispatcher(node, |dispatcher, _| {
                dispatcher.open_session(&queue_id(), member.clone())
            }),
        };

        let image = self.running_image(node);
        let is_job = |id: &TopicPartition| {
            let topic = image.topic(id.topic_id);
            topic.is_some_and(|topic| topic.name.as_str() != DEAD_LETTER_TOPIC)
        };
        let led = image
            .partitions()
            .iter()
            .filter(|(id, it)| it.leader == Some(node) && is_job(id));
        let led: BTreeSet<_> = led.map(|(id, _)| *id).collect();
        let layout_version = self.with_dispatcher(node, |dispatcher, _| {
            dispatcher.with_session(&queue_id(), session, |mut session| {
                let result = session.set_partitions(&led, &Tenant::Privileged);
                result.expect("a run has few partitions");
                session.begin_fetch(max_records);
            });
            dispatcher.layout_version()
        });

        let waiting_fetch = Some((self.queue_run().next_number(), layout_version));
        let state = OpenSession {
            id: session,
            waiting_fetch,
        };
        self.queue_host(node).sessions.insert(member.clone(), state);
        self.wake_session(node, session);
        self.after_on(node, max_wait, move |world| {
            let state = world.queue_host(node).sessions.get(&member);
            if state.is_some_and(|state| state.waiting_fetch == waiting_fetch) {
                world.end_wait(node, member, session);
            }
        });
    }

    /// Ends the wait of a session's fetch if it has records or is over, or if its partitions may have changed.
    pub(super) fn wake_session(&mut self, node: NodeId, session: WorkerSession) {
        let mut sessions = self.queue_host(node).sessions.values();
        if !sessions.any(|state| state.id == session && state.waiting_fetch.is_some()) {
            return;
        }
        let (is_over, layout_version) = self.with_dispatcher(node, |dispatcher, _| {
            let is_over = dispatcher.with_session(&queue_id(), session, |mut session| {
                session.is_fetch_over() || !session.grants().is_empty()
            });
            (is_over, dispatcher.layout_version())
        });

        let mut sessions = self.queue_host(node).sessions.iter();
        if let Some((member, state)) = sessions.find(|(_, state)| state.id == session)
            && let Some((_, fetch_version)) = state.waiting_fetch
            && (is_over || fetch_version != layout_version)
        {
            let member = member.clone();
            self.end_wait(node, member, session);
        }
    }

    fn end_wait(&mut self, node: NodeId, member: MemberId, session: WorkerSession) {
        if let Some(state) = self.queue_host(node).sessions.get_mut(&member) {
            state.waiting_fetch = None;
        }
        let now = self.now;
        let grants = self.with_dispatcher(node, |dispatcher, oracle| {
            let grants = dispatcher.with_session(&queue_id(), session, |mut session| {
                let grants = session.grants();
                if grants.is_empty() {
                    session.cancel_fetch();
                }
                grants
            });
            for grant in &grants {
                oracle.on_grant(node, &member, grant, now);
            }
            grants
        });
        if grants.is_empty() {
            return self.respond_to_fetch(node, member, Vec::new());
        }

        note!(self, None, "node {node} locks for {member}: {grants:?}");
        let response = Response {
            node,
            member,
            session,
            grants,
            assemblies: Vec::new(),
            room: self.rng.random_range(1..30),
        };
        self.soon_on(node, |world| world.assemble(response));
    }

    /// Reads the next records of a response, or sends it.
    fn assemble(&mut self, mut response: Response) {
        let node = response.node;
        if !self
            .queue_host(node)
            .sessions
            .contains_key(&response.member)
        {
            return;
        }

        let count = response.assemblies.len();
        let Some(offset) = response.assemblies.last().and_then(Assembly::next_offset) else {
            let Some(grant) = response.grants.get(count) else {
                return self.complete_queue_fetch(response);
            };
            response.assemblies.push(Assembly::new(grant.clone()));
            return self.assemble(response);
        };

        let source = response.grants[count - 1].source;
        let add = move |world: &mut Self, result: ChunkResult| {
            let assembly = &mut response.assemblies[count - 1];
            match result {
                Ok(chunk) => assembly.add(&chunk, |_| {
                    let fits = response.room > 0;
                    response.room -= usize::from(fits);
                    fits
                }),
                Err(_) => {
                    let replica = world.published(node, source.partition);
                    assembly.skip_unreadable(replica.map(|replica| replica.view));
                }
            }
            world.assemble(response);
        };
        self.get_chunk(node, source, offset, Continuation::new(add));
    }

    fn complete_queue_fetch(&mut self, response: Response) {
        let Response {
            node,
            member,
            session,
            grants,
            assemblies,
            ..
        } = response;
        let now = self.now;
        let records = self.with_dispatcher(node, |dispatcher, oracle| {
            let is_valid = dispatcher.with_session(&queue_id(), session, |mut session| {
                let is_valid = session.complete_fetch(&assemblies);
                session.cancel_fetch();
                is_valid
            });

            let mut records = Vec::new();
            if is_valid {
                for (grant, assembly) in grants.iter().zip(assemblies) {
                    records.extend(delivered_records(node, grant, assembly));
                }
            }
            oracle.on_fetch_ended(node, &member, &records, now);
            records
        });

        for record in &records {
            let LockId {
                partition, offset, ..
            } = record.lock;
            note!(
                self,
                Some(partition),
                "node {node} delivers {offset} to {member}"
            );
        }
        self.counts.queue.deliveries += records.len() as u64;
        self.respond_to_fetch(node, member, records);
    }

    /// Applies one acknowledgment. Returns whether the session had the lock.
    pub(super) fn serve_acknowledgment(
        &mut self,
        member: &MemberId,
        record: DeliveredRecord,
        kind: AcknowledgeType,
    ) -> bool {
        let LockId {
            node,
            partition,
            offset,
        } = record.lock;
        let Some(session) = self.queue_host(node).sessions.get(member).map(|it| it.id) else {
            return false;
        };

        // Catching up can lock this record for the session's waiting fetch, which the oracle must learn first.
        self.with_dispatcher(node, |_, _| ());

        let item = Acknowledgments {
            partition,
            ranges: vec![(offset..offset.next(), kind)],
            reason: None,
        };
        let now = self.now;
        let result = self.with_dispatcher(node, |dispatcher, oracle| {
            let mut pending = dispatcher.with_session(&queue_id(), session, |mut session| {
                session.acknowledge(vec![Ok(&item)])
            });
            let result = pending.results.remove(0).map_err(|error| error.code);
            oracle.on_acknowledgment(member, &record, kind, result.map(drop), now);
            result
        });
        note!(
            self,
            Some(partition),
            "node {node}: {kind:?} {offset} by {member}: {result:?}"
        );

        let Ok(id) = result else {
            return false;
        };
        self.on_answer(node, id, move |world, answer| {
            if answer == Answer::Stored {
                world.queue_run().oracle.on_stored(&record, kind, now);
            }
        });
        true
    }

    pub(super) fn close_session(&mut self, node: NodeId, member: &MemberId, end: SessionEnd) {
        let Some(session) = self.queue_host(node).sessions.remove(member) else {
            return;
        };

        note!(
            self,
            None,
            "node {node} ends the session of {member}: {end:?}"
        );
        let now = self.now;
        self.with_dispatcher(node, |dispatcher, oracle| {
            dispatcher.with_session(&queue_id(), session.id, |mut session| {
                if end == SessionEnd::Closed {
                    session.announce_close();
                }
                session.close();
            });
            oracle.locks.on_session_ended(node, member, now);
        });
    }
}

/// Decodes the batches that a worker gets for a grant.
fn delivered_records(node: NodeId, grant: &Grant, assembly: Assembly) -> Vec<DeliveredRecord> {
    let topic = TopicName::new("unused").expect("the name is valid");
    let Some(delivery) = assembly.finish(topic) else {
        return Vec::new();
    };

    let batches = Batch::split(delivery.batches).expect("a response holds batches");
    let mut records = Vec::new();
    for batch in batches {
        for record in batch.records().expect("a response holds valid records") {
            records.push(DeliveredRecord::new(
                node,
                grant.source,
                batch.leader_epoch(),
                &record,
            ));
        }
    }

    let offsets = records.iter().map(|record| record.lock.offset);
    assert!(
        offsets.eq(delivery.records.iter().map(|(offset, _)| *offset)),
        "Q4 a response has exactly the records that it lists"
    );
    records
}
