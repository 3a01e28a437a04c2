//! Serves a streaming call on its own task, and turns what that task sends into the response stream.

use futures::stream::{self, Stream, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument;

/// Runs `serve` on a new task, in the current span. The returned stream yields the responses that it sends, followed by its error if it
/// fails. At most `unread` responses are buffered for the client.
pub fn serve_on_task<T, E, F>(
    unread: usize,
    serve: impl FnOnce(mpsc::Sender<T>) -> F,
) -> impl Stream<Item = Result<T, E>> + Send + 'static
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<(), E>> + Send + 'static,
{
    let (sender, mut responses) = mpsc::channel(unread);
    let (error_sender, error_receiver) = oneshot::channel();
    let task = serve(sender).in_current_span();
    tokio::spawn(async move {
        if let Err(error) = task.await {
            let _ = error_sender.send(error);
        }
    });

    let error = stream::once(error_receiver)
        .filter_map(|error: Result<E, _>| std::future::ready(error.ok().map(Err)));
    let responses = stream::poll_fn(move |context| responses.poll_recv(context));
    responses.map(Ok).chain(error)
}
