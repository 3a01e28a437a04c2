//! Detects that the source's log no longer continues a mirror's, as after an unclean election (LK-9).

use quorate_macros::boxed;
use quorate_metadata::MetadataImage;
use quorate_types::{LeaderEpoch, LinkName, Offset, TopicPartition};

use crate::client::SourceClient;
use crate::source::SourceResult;

/// Compares a mirror's log end with the source's response to OffsetForLeaderEpoch for `source_epoch`. Returns the reason if
/// the logs may differ.
pub(crate) fn find_divergence(
    source_epoch: LeaderEpoch,
    log_end: Offset,
    response: Option<(LeaderEpoch, Offset)>,
) -> Option<String> {
    match response {
        Some((epoch, end)) if epoch == source_epoch && end >= log_end => None,
        Some((epoch, end)) if epoch == source_epoch => Some(format!(
            "the source has lost the records from offset {end} on, which were already copied"
        )),
        _ => Some(format!(
            "the source has lost its leader epoch {source_epoch}, from which records were copied"
        )),
    }
}

/// Checks that the source still has the records that a link's promoted partitions have copied (LK-17). Returns those for
/// which it may have others, each with the reason.
///
/// # Errors
/// If the source cannot be asked about every such partition.
#[boxed('a)]
pub async fn check_handovers<'a>(
    client: &'a mut SourceClient,
    image: &'a MetadataImage,
    link: &'a LinkName,
) -> SourceResult<Vec<(TopicPartition, String)>> {
    let links = image.links();
    let metadata = client.metadata(None).await?;

    let mut divergences = Vec::new();
    let mut expectations = Vec::new();
    let mut requests = Vec::new();
    for (topic_id, mirror) in links.mirrors_of(link) {
        let Some(topic) = image.topic(topic_id) else {
            continue;
        };
        if let Some(Err(error)) = metadata.topics.get(&topic.name) {
            return Err(error.clone());
        }
        let source_topic = metadata.topic(&topic.name, mirror.source_topic_id);

        for (id, partition) in links.partitions_of(topic_id) {
            let Some(handover) = partition.handover.filter(|_| mirror.state.is_promoted()) else {
                continue;
            };
            if let Some(failure) = &partition.failure {
                divergences.push((id, failure.to_string()));
            } else if let Err(error) = &source_topic {
                divergences.push((id, error.message.clone()));
            } else if let Some(epoch) = partition.source_epoch {
                let (broker, source) =
                    metadata.locate(&topic.name, mirror.source_topic_id, id.partition)?;
                expectations.push((id, epoch, handover.end));
                requests.push((broker, (source, epoch)));
            }
        }
    }

    let responses = client.end_of_epochs(requests).await;
    for ((id, epoch, end), response) in expectations.into_iter().zip(responses) {
        divergences.extend(find_divergence(epoch, end, response?).map(|reason| (id, reason)));
    }
    Ok(divergences)
}
