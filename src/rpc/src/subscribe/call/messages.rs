//! Handles the messages that the client sends on a `Subscribe` call, and the results of its commits.

use prost::Message;
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Message as ClientMessage;
use quorate_proto::v1::subscribe_response::Message as ServerMessage;
use quorate_types::{ErrorCode, Offset, PartitionId, TopicPartition};
use quorate_wire::ErrorInfo;

use super::Call;
use crate::convert::status::invalid_request;
use crate::groups::heartbeat::existing_partitions;
use crate::groups::offsets::refused_offset;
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
            ClientMessage::Commit(commit) if self.has_lost_records && !commit.writes.is_empty() => {
                let why = "the member has lost partitions with uncommitted records, so nothing was written; \
                     subscribe again";
                return Err(ErrorInfo::new(ErrorCode::PartitionNotOwned, why));
            }
            ClientMessage::Commit(commit) => {
                let (commit, validation) = self.check_commit(commit)?;
                self.commit_bytes += commit.encoded_len();

                let member = &mut self.member;
                let last_transaction = &mut self.last_transaction;
                let pending = if commit.writes.is_empty() {
                    commits::commit_for_client(
                        &self.services,
                        &self.caller,
                        &self.options,
                        member,
                        commit,
                        validation,
                        last_transaction.clone(),
                    )
                } else {
                    commits::commit_with_writes(
                        &self.services,
                        &self.caller,
                        &self.options,
                        member,
                        commit,
                        validation,
                        last_transaction,
                    )?
                };
                self.commits.push(pending);
            }
            ClientMessage::Release(give_up) => {
                for partition in
                    existing_partitions(&self.caller, &self.caller.metadata(), &give_up.partitions)?
                {
                    // With `auto_commit`, the partition is released below, once its progress is committed. Otherwise
                    // the release waits for a transaction in progress, which may commit the partition's offset.
                    match &self.last_transaction {
                        _ if self.options.auto_commit => self.member.abandon(&partition),
                        Some(transaction) if !transaction.has_ended() => {
                            self.pending_releases.insert(partition, transaction.clone());
                        }
                        _ => self.release(&partition),
                    }
                }
                if self.options.auto_commit {
                    self.release_finished();
                }
            }
            // `serve` handles this message before it gets here.
            ClientMessage::Leave(_) => {}
        }
        Ok(())
    }

    /// Resolves the topics of a commit to the IDs that were announced to the client. Rejects offsets that belong to an
    /// earlier assignment of their partition.
    fn check_commit(
        &mut self,
        mut commit: v1::subscribe_request::Commit,
    ) -> Result<(v1::subscribe_request::Commit, CheckedCommit), ErrorInfo> {
        let mut locally_valid = Vec::new();
        let mut rejections = Vec::new();
        let mut accepted_offsets = Vec::with_capacity(commit.offsets.len());

        for mut offset in commit.offsets {
            let number = PartitionId::from_signed(offset.partition).map_err(invalid_request)?;
            let topic_id = offset
                .topic_id
                .as_deref()
                .map(quorate_wire::topic_id_from_proto);
            let topic_id = topic_id.transpose().map_err(invalid_request)?;
            let topic_id = topic_id.or_else(|| self.topic_ids.get(&offset.topic).copied());
            let position = offset.offset.map(Offset::from_signed).transpose();
            let next = position.map_err(invalid_request)?;

            let result = match (topic_id, next) {
                (_, None) => {
                    return Err(invalid_request(
                        "`offset` is missing, and a member cannot delete committed offsets",
                    ));
                }
                (None, _) => Err(ErrorCode::PartitionNotOwned),
                (Some(id), Some(end)) => {
                    let partition = TopicPartition::new(id, number);
                    let result = self.member.check_commit(&partition, end);
                    result.map(|()| (partition, (end, None)))
                }
            };

            match result {
                Ok((partition, next)) => {
                    offset.topic_id = Some(partition.topic_id.as_bytes().to_vec().into());
                    accepted_offsets.push(offset);
                    locally_valid.push((partition, next));
                }
                Err(code) => rejections.push(refused_offset(&offset, code)),
            }
        }

        commit.offsets = accepted_offsets;
        Ok((
            commit,
            CheckedCommit {
                locally_valid,
                refused: rejections,
            },
        ))
    }

    /// Handles returned credit. With `auto_commit`, it also means that the client has processed the responses on which
    /// that credit was spent. Returns `false` if the client returned more than was spent.
    pub(super) fn on_credit(&mut self, bytes: u32) -> bool {
        let Some(deliveries) = self.credit.give_back(bytes) else {
            return false;
        };

        if self.options.auto_commit {
            for Delivery { assigned, end } in deliveries {
                let (partition, assignment_id) = assigned;
                if self.member.state(&partition, assignment_id).is_some() {
                    self.member.on_processed(&partition, end);
                }
            }
            self.release_finished();
        }
        true
    }

    pub(super) fn on_commit_result(&mut self, result: CommitResult) {
        self.commit_bytes = self.commit_bytes.saturating_sub(result.bytes);

        if self.options.auto_commit {
            // Move the processed position to the committed one. Otherwise the next automatic commit would undo this one.
            for (partition, position) in &result.committed {
                if self.member.check_commit(partition, position.0).is_ok() {
                    self.member.on_processed(partition, *position);
                }
            }
        }

        self.member.on_committed(&result.committed);
        if !result.committed.is_empty() {
            self.on_records_committed();
        }
        self.queue(ServerMessage::Committed(result.answer));

        for (partition, transaction) in std::mem::take(&mut self.pending_releases) {
            if transaction.has_ended() {
                self.release(&partition);
            } else {
                self.pending_releases.insert(partition, transaction);
            }
        }
    }
}
