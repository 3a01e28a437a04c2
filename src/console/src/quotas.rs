//! Applies the `request_percentage` quota to the console's work (SEC-30).

use quorate_auth::QuotaKind;
use quorate_gateway::Caller;
use quorate_types::RequestError;

/// Waits while the caller is throttled, then runs `work` and charges its time to the caller's quota. Streams and
/// searches call this for each step, so that they are throttled too.
///
/// # Errors
/// Fails with `THROTTLING_QUOTA_EXCEEDED` after 50 s if the caller would be throttled for more than a minute.
pub(crate) fn within_quota<F: Future>(
    caller: &Caller,
    work: F,
) -> impl Future<Output = Result<F::Output, RequestError>> {
    // The future of a page is large. Without the box, each enclosing future would reserve space for it.
    let work = Box::pin(work);

    async move {
        let quotas = caller.quotas();
        quotas.throttle(QuotaKind::RequestPercentage).await?;
        Ok(quotas.metered(work).await)
    }
}
