// Live refresh, drafts, shortcuts and the theme. Every page and form also works without this script.
"use strict";

const root = document.documentElement;
const byId = (id) => document.getElementById(id);

// The theme is set before the first paint. Browsers may refuse access to the storage.

function attempt(action) {
  try {
    return action();
  } catch {
    return null;
  }
}

root.classList.add("script");
root.dataset.theme = attempt(() => localStorage.getItem("theme")) ?? "system";

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const shown = root.dataset.theme === "system" ? system : root.dataset.theme;
  const next = shown === "dark" ? "light" : "dark";
  root.dataset.theme = next === system ? "system" : next;
  attempt(() => localStorage.setItem("theme", root.dataset.theme));
}

// Live refresh

const REFRESH_TIMEOUT_MS = 15000;
let isPaused = false;
let isPointerDown = false;

// Only nodes with equal keys are patched into each other, so that a focused link or button never gets another target.
function keyOf(node) {
  if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
  const names = ["id", "href", "action", "formaction", "name", "type"];
  if (node.matches("button, [type=checkbox], [type=radio], [type=hidden]")) names.push("value");
  return JSON.stringify([node.nodeName, ...names.map((name) => node.getAttribute(name))]);
}

function patch(node, fresh) {
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.nodeValue !== fresh.nodeValue) node.nodeValue = fresh.nodeValue;
    return;
  }
  if (node.hasAttribute("data-edited") || node.isEqualNode(fresh)) return;
  for (const name of new Set([...node.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === node.getAttribute(name)) continue;
    if (value === null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  patchChildren(node, fresh);
}

function patchChildren(parent, fresh) {
  const unused = new Map();
  for (const child of parent.childNodes) {
    const key = keyOf(child);
    if (!unused.has(key)) unused.set(key, []);
    unused.get(key).push(child);
  }
  const children = [...fresh.childNodes].map((child) => {
    const old = unused.get(keyOf(child))?.shift();
    if (old) patch(old, child);
    return old ?? child;
  });
  for (const child of [...unused.values()].flat()) child.remove();
  // Moving a node would take its focus, so the others move around it.
  let next = null;
  for (const child of children.reverse()) {
    const isInPlace = child.parentNode === parent && child.nextSibling === next;
    if (child.contains(document.activeElement)) {
      while (child.nextSibling && child.nextSibling !== next) child.before(child.nextSibling);
    } else if (!isInPlace) {
      parent.insertBefore(child, next);
    }
    next = child;
  }
}

// A patch could remove the selected text or the half-filled form, or move a button from under the pointer.
function isBusy() {
  const isEditing = [...document.querySelectorAll("main form[method=post]")].some((form) => {
    const isInUse = form.contains(document.activeElement) || [...form.elements].some((it) => it.matches("textarea, input:checked"));
    return form.hasAttribute("aria-busy") || (form.hasAttribute("data-edited") && isInUse);
  });
  return isPaused || isPointerDown || isEditing || !getSelection().isCollapsed;
}

function showLive() {
  byId("live").hidden = !byId("main").dataset.refresh;
  byId("live").textContent = isBusy() ? "Paused" : "Live";
  byId("live").classList.toggle("paused", isBusy());
}

function switchLive() {
  isPaused = !isPaused;
  showLive();
}

async function refresh() {
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const fresh = page.getElementById("main");
    byId("offline").hidden = fresh !== null;
    if (fresh && !isBusy()) {
      document.title = page.title;
      patch(byId("main"), fresh);
    }
  } catch {
    byId("offline").hidden = false;
  }
}

async function keepFresh() {
  while (byId("main").dataset.refresh) {
    showLive();
    await new Promise((resolve) => setTimeout(resolve, Number(byId("main").dataset.refresh)));
    if (!document.hidden && !isBusy()) await refresh();
  }
  showLive();
}

// A patch keeps the choice of a list, so that is no edit.
function markEdited({ target: { form } }) {
  if (!form) return;
  const isChanged = (field) =>
    field.checked !== field.defaultChecked ||
    (field.matches("textarea, input:not([type=checkbox], [type=radio])") && field.value !== field.defaultValue);
  form.toggleAttribute("data-edited", [...form.elements].some(isChanged));
  for (const field of form.querySelectorAll("[data-json]")) checkJson(field);
  showLive();
}

function checkJson(field) {
  try {
    JSON.parse(field.value.trim() || "null");
    field.setCustomValidity("");
  } catch (error) {
    field.setCustomValidity(`This is not valid JSON: ${error.message}`);
  }
}

// Drafts. A question or a failure replaces the page of a form, so its fields are kept until the next page.

const isPosted = () => document.body.hasAttribute("data-posted");
const fieldsOf = (form) => [...form.elements].filter((it) => it.name && it.type !== "password");
const nameOf = (field) => (field.type === "checkbox" ? `${field.name}=${field.value}` : field.name);
const readDraft = () => attempt(() => JSON.parse(sessionStorage.getItem("draft")));
const writeDraft = (draft) => attempt(() => sessionStorage.setItem("draft", JSON.stringify(draft)));

function changeDraft(change) {
  const draft = readDraft();
  if (draft) change(draft);
  writeDraft(draft);
}

function saveDraft(form) {
  const values = fieldsOf(form).map((it) => [nameOf(it), it.type === "checkbox" ? it.checked : it.value]);
  writeDraft({ path: location.pathname, action: form.getAttribute("action"), values: Object.fromEntries(values) });
}

function restoreDraft({ path, action, values }) {
  const form = [...document.forms].find((it) => it.getAttribute("action") === action);
  if (!form || path !== location.pathname) return;
  for (const field of fieldsOf(form).filter((it) => Object.hasOwn(values, nameOf(it)))) {
    field[field.type === "checkbox" ? "checked" : "value"] = values[nameOf(field)];
  }
  form.closest("details")?.setAttribute("open", "");
  markEdited({ target: { form } });
}

function prepareReturn(back) {
  // Otherwise the browser would have to send the form again when its history returns here.
  history.replaceState(null, "", back.href);
  // The operator has been told of the other change, so the draft now applies to the present revision.
  if (back.hasAttribute("data-conflict")) changeDraft((draft) => delete draft.values.revision);
  back.addEventListener("click", () => changeDraft((draft) => (draft.isWanted = true)));
  // The browser may have kept a question that was answered since.
  addEventListener("pageshow", (event) => event.persisted && back.click());
}

// Shortcuts

let isAfterG = false;

function moveRow(step) {
  const rows = [...document.querySelectorAll("main tbody tr")];
  const targets = rows.map((row) => row.querySelector("a[href], button")).filter((it) => it?.offsetParent);
  const index = targets.findIndex((it) => it.closest("tr").contains(document.activeElement));
  targets[Math.max(index + step, 0)]?.focus();
}

const shortcuts = new Map([
  ["j", () => moveRow(1)],
  ["k", () => moveRow(-1)],
  ["/", () => document.querySelector("main input[type=search]")?.focus()],
  ["l", switchLive],
  ["t", switchTheme],
  ["?", () => byId("help").showModal()],
]);

function onKey(event) {
  const isTyping = event.target.matches("textarea, select, input:not([type=checkbox], [type=radio])");
  if (isTyping && event.key === "Escape") event.target.blur();
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const link = [...document.querySelectorAll("[data-key]")].find((it) => it.dataset.key === event.key);
  const action = isAfterG && link ? () => link.click() : shortcuts.get(event.key);
  isAfterG = event.key === "g";
  if (!action) return;
  event.preventDefault();
  action();
}

// A double click must not make a change twice.
function onSubmit(event) {
  if (event.target.getAttribute("method") !== "post") return;
  if (event.target.hasAttribute("aria-busy")) event.preventDefault();
  event.target.setAttribute("aria-busy", "true");
  if (!isPosted()) saveDraft(event.target);
}

addEventListener("pageshow", () => {
  for (const form of document.forms) form.removeAttribute("aria-busy");
});

document.addEventListener("DOMContentLoaded", () => {
  // A copied link does not repeat the message of the last change.
  const url = new URL(location.href);
  if (url.searchParams.has("done")) {
    url.searchParams.delete("done");
    history.replaceState(null, "", url);
  }
  const nav = document.querySelector(".side nav");
  nav.scrollLeft = (nav.querySelector("[aria-current]")?.offsetLeft ?? 0) - nav.clientWidth / 3;

  byId("theme").addEventListener("click", switchTheme);
  byId("live").addEventListener("click", switchLive);
  byId("keys").addEventListener("click", shortcuts.get("?"));
  document.querySelectorAll("[data-back]").forEach(prepareReturn);
  if (!isPosted()) {
    const draft = readDraft();
    writeDraft(null);
    const isReturn = performance.getEntriesByType("navigation")[0]?.type === "back_forward";
    if (draft && (draft.isWanted || isReturn)) restoreDraft(draft);
  }
  document.addEventListener("keydown", onKey);
  document.addEventListener("input", markEdited);
  document.addEventListener("submit", onSubmit);
  for (const type of ["pointerdown", "pointerup", "pointercancel", "pointermove"]) {
    document.addEventListener(type, (event) => (isPointerDown = event.buttons !== 0));
  }
  keepFresh();
});
