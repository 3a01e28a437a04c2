//! Applies the `request_percentage` quota to the console's work (SEC-30).

use quorate_auth::QuotaKind;
use quorate_gateway::Caller;
use quorate_types::RequestError;

/// Waits for the caller's debt, then runs `work` and charges the caller for its time. Streams and searches call this for
/// each step, so that they slow down as well.
///
/// # Errors
/// `THROTTLING_QUOTA_EXCEEDED`, after 50 s, if the debt lasts longer than a minute.
pub(crate) fn within_quota<F: Future>(
    caller: &Caller,
    work: F,
) -> impl Future<Output = Result<F::Output, RequestError>> {
    // The future of a page is large, and each wrapper would hold a copy of it.
    let work = Box::pin(work);

    async move {
        let quotas = caller.quotas();
        quotas.throttle(QuotaKind::RequestPercentage).await?;
        Ok(quotas.metered(work).await)
    }
}
