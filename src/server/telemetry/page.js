// Fetches the page again and again. Everything else is done by the node (page.rs).
"use strict";
const EVERY_MS = 2000;
const ANSWER_MAX_MS = 5000;

// Changes only what differs, so that focus, selection, opened details and the place of a screen reader stay.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName || old.nodeType !== Node.ELEMENT_NODE) return old.replaceWith(fresh);
  for (const name of old.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const had = [...old.childNodes];
  const wanted = [...fresh.childNodes];
  wanted.forEach((child, i) => (had[i] ? update(had[i], child) : old.append(child)));
  had.slice(wanted.length).forEach(child => child.remove());
}

// What is shown stays, since it has the links to the other nodes.
function markStale(why) {
  const answered = document.getElementById("answered");
  const stale = document.getElementById("stale");
  const text = answered ? `No status since ${answered.textContent}: ${why}. What you see is old. Try the page of another node.` : "";
  if (stale.textContent !== text) stale.textContent = text;
  document.title = "packmaster: no status";
}

async function refresh() {
  try {
    const answer = await fetch(location.href, { cache: "no-store", signal: AbortSignal.timeout(ANSWER_MAX_MS) });
    const fresh = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (answer.ok) {
      document.title = fresh.title;
      update(document.body, fresh.body);
    } else {
      markStale((fresh.getElementById("failure") ?? fresh.body).textContent.trim());
    }
  } catch {
    markStale("this node does not answer");
  }
  setTimeout(refresh, EVERY_MS);
}
setTimeout(refresh, EVERY_MS);
