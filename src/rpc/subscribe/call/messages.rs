//! Handles the client's messages.

use prost::Message;
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Message as ClientMessage;
use quorate_proto::v1::subscribe_response::Message as ServerMessage;
use quorate_types::{ErrorCode, Offset, PartitionId, TopicPartition};
use quorate_wire::ErrorInfo;

use super::Call;
use crate::groups::heartbeat::existing_partitions;
use crate::groups::offsets::refused_offset;
use crate::status::invalid_request;
use crate::subscribe::commits::{self, CheckedCommit, CommitResult};
use crate::subscribe::credit::Delivery;

impl Call {
    pub(super) fn on_message(&mut self, message: ClientMessage) -> Result<(), ErrorInfo> {
        self.member.on_sign_of_life(self.now());
        match message {
            ClientMessage::Join(_) => {
                return Err(invalid_request(
                    "`join` was sent twice, but a call can join only one group",
                ));
            }
            ClientMessage::Credit(credit) => {
                if !self.on_credit(credit.bytes) {
                    let message = "the client returned more credit than its responses used";
                    return Err(invalid_request(message));
                }
            }
            ClientMessage::Commit(late) if self.has_lost_records && !late.writes.is_empty() => {
                let why = "the member has lost partitions with uncommitted records, so nothing was written; \
                     subscribe again";
                return Err(ErrorInfo::new(ErrorCode::PartitionNotOwned, why));
            }
            ClientMessage::Commit(requested) => {
                let (commit, checked) = self.check_commit(requested)?;
                self.commit_bytes += commit.encoded_len();
                let (edge, options) = ((&self.edge, &self.caller), &self.options);
                let (member, last) = (&mut self.member, &mut self.last_transaction);
                let pending = if commit.writes.is_empty() {
                    commits::commit_for_client(
                        edge,
                        options,
                        member,
                        (commit, checked),
                        last.clone(),
                    )
                } else {
                    commits::commit_with_writes(edge, options, member, (commit, checked), last)?
                };
                self.commits.push(pending);
            }
            ClientMessage::GiveUp(give_up) => {
                for partition in
                    existing_partitions(&self.caller, &self.caller.metadata(), &give_up.partitions)?
                {
                    match &self.last_transaction {
                        _ if self.options.auto_commit => self.member.abandon(&partition),
                        Some(last) if !last.has_ended() => {
                            self.give_ups.insert(partition, last.clone());
                        }
                        _ => self.give_up(&partition),
                    }
                }
                if self.options.auto_commit {
                    self.give_up_finished();
                }
            }
            // The caller has handled it.
            ClientMessage::Leave(_) => {}
        }
        Ok(())
    }

    /// Resolves the topics of a commit to the ids that the client was told of. Refuses offsets that
    /// belong to an earlier assignment of the partition.
    fn check_commit(
        &mut self,
        mut commit: v1::subscribe_request::Commit,
    ) -> Result<(v1::subscribe_request::Commit, CheckedCommit), ErrorInfo> {
        let (mut accepted, mut refused) = (Vec::new(), Vec::new());
        let mut accepted_offsets = Vec::with_capacity(commit.offsets.len());
        for mut offset in commit.offsets {
            let number = PartitionId::from_signed(offset.partition).map_err(invalid_request)?;
            let parsed = offset.topic_id.as_deref().map(quorate_wire::topic_id);
            let named = parsed.transpose().map_err(invalid_request)?;
            let topic_id = named.or_else(|| self.topic_ids.get(&offset.topic).copied());
            let position = offset.offset.map(Offset::from_signed).transpose();
            let next = position.map_err(invalid_request)?;
            let checked = match (topic_id, next) {
                (_, None) => {
                    return Err(invalid_request(
                        "`offset` is missing, and a member cannot delete committed offsets",
                    ));
                }
                (None, _) => Err(ErrorCode::PartitionNotOwned),
                (Some(id), Some(end)) => {
                    let partition = TopicPartition::new(id, number);
                    let checked = self.member.check_commit(&partition, end);
                    checked.map(|()| (partition, (end, None)))
                }
            };
            match checked {
                Ok((partition, next)) => {
                    offset.topic_id = Some(partition.topic_id.as_bytes().to_vec().into());
                    accepted_offsets.push(offset);
                    accepted.push((partition, next));
                }
                Err(code) => refused.push(refused_offset(&offset, code)),
            }
        }
        commit.offsets = accepted_offsets;
        Ok((commit, CheckedCommit { accepted, refused }))
    }

    /// With `auto_commit`, the client has processed the responses that this credit was spent on. Returns false if it is more
    /// than was spent.
    pub(super) fn on_credit(&mut self, bytes: u32) -> bool {
        let Some(finished) = self.credit.give_back(bytes) else {
            return false;
        };
        if self.options.auto_commit {
            for Delivery { assigned, end } in finished {
                if self.member.state(&assigned.0, assigned.1).is_some() {
                    self.member.on_processed(&assigned.0, end);
                }
            }
            self.give_up_finished();
        }
        true
    }

    pub(super) fn on_commit_result(&mut self, result: CommitResult) {
        self.commit_bytes = self.commit_bytes.saturating_sub(result.bytes);
        if self.options.auto_commit {
            // Otherwise the next automatic commit would undo this one.
            for (partition, upto) in &result.committed {
                if self.member.check_commit(partition, upto.0).is_ok() {
                    self.member.on_processed(partition, *upto);
                }
            }
        }
        self.member.on_committed(&result.committed);
        if !result.committed.is_empty() {
            self.on_records_committed();
        }
        self.queue(ServerMessage::Committed(result.answer));
        for (partition, transaction) in std::mem::take(&mut self.give_ups) {
            if transaction.has_ended() {
                self.give_up(&partition);
            } else {
                self.give_ups.insert(partition, transaction);
            }
        }
    }
}
