// Tries each way in which a page can write to a topic or read it. Every write has the name of its way in its value.
// Returns the ways of reading that have revealed a record with the value "secret", and the result of each write.
async (url, headers) => {
  // A node asks for an optional client certificate. When Chromium first decides to send none, it closes its other
  // connections to that node, which would fail a concurrent attempt.
  await fetch(new URL("/healthz", url), { mode: "no-cors", credentials: "include" }).catch(() => {});

  const post = (body, options) =>
    fetch(url, { method: "POST", body, ...options }).then(
      async (response) => `${body}: ${response.status} ${await response.text()}`,
      (error) => `${body}: ${error}`,
    );
  const responses = await Promise.all([
    post('[{"value": "json"}]', { headers: { ...headers, "Content-Type": "application/json" } }),
    post("text", { headers }),
    post("no-cors", { mode: "no-cors", credentials: "include" }),
    post("no-referrer", { mode: "no-cors", referrerPolicy: "no-referrer" }),
    new Promise((resolve) => {
      document.body.innerHTML = `<iframe name="sink"></iframe>
        <form method="post" action="${url}" target="sink" enctype="text/plain"><input name="form"></form>`;
      document.querySelector("iframe").onload = () => resolve("form: submitted");
      document.querySelector("form").submit();
    }),
  ]);

  const reads = {
    fetch: fetch(url, { headers }).then((response) => response.text()),
    "no-cors": fetch(url, { mode: "no-cors" }).then((response) => response.text()),
    events: new Promise((resolve, reject) => {
      const events = new EventSource(`${url}?from=earliest`);
      events.onmessage = (event) => (events.close(), resolve(event.data));
      events.onerror = () => (events.close(), reject());
    }),
  };
  const results = await Promise.allSettled(Object.values(reads));
  return [Object.keys(reads).filter((_, index) => results[index].value?.includes("secret")), responses];
}
