// Live updates, search and keyboard shortcuts. Every page works without this script.
// The same file also runs as the shared worker, so that the first page load needs only one script.

const background = { 'Holdfast-Live': '1' };
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const $ = (selector, root = document) => root.querySelector(selector);
const $$ = (selector, root = document) => [...root.querySelectorAll(selector)];

// The event stream

// listen calls report with the versions of all topics, or with {ended}, {denied} or {offline}, until stop is aborted.
async function listen(report, stop = new AbortController().signal) {
  while (!stop.aborted) {
    const silence = new AbortController();
    let timer;
    const expectMore = () => {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), 10000);
    };
    try {
      expectMore();
      const response = await fetch('live', { headers: background, signal: AbortSignal.any([stop, silence.signal]) });
      if (response.status === 401) report({ denied: true });
      if (!response.ok) throw new Error(response.statusText);
      for await (const event of events(response)) {
        expectMore();
        report(event);
      }
    } catch {
      if (!stop.aborted) report({ offline: true });
    }
    clearTimeout(timer);
    await sleep(1000 + 1000 * Math.random());
  }
}

// events parses server-sent events. EventSource is not used because it cannot send headers or expose the HTTP status.
async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const lines = (rest + part.value).split('\n');
    rest = lines.pop();
    for (const line of lines) if (line.startsWith('data: ')) yield JSON.parse(line.slice(6));
  }
}

// subscribe shares one stream among all tabs, because browsers open only six HTTP/1.1 connections to a host.
function subscribe(report) {
  try {
    const url = policy('worker', { createScriptURL: () => import.meta.url }).createScriptURL('');
    new SharedWorker(url, { type: 'module' }).onerror = () => listenWhileVisible(report);
    new BroadcastChannel(import.meta.url).onmessage = (message) => report(message.data);
  } catch {
    listenWhileVisible(report);
  }
}

function listenWhileVisible(report) {
  let stop;
  const follow = () => {
    stop?.abort();
    stop = new AbortController();
    if (!document.hidden) listen(report, stop.signal);
  };
  document.addEventListener('visibilitychange', follow);
  follow();
}

// Page refresh

const policy = (name, rules) => globalThis.trustedTypes?.createPolicy(name, rules) ?? rules;
const ownPages = policy('page', { createHTML: (text) => text });

// load returns the status and the main element of a page. The status is 0 if there was no response.
async function load(url) {
  try {
    const response = await fetch(url, { headers: background, signal: AbortSignal.timeout(15000) });
    const page = new DOMParser().parseFromString(ownPages.createHTML(await response.text()), 'text/html');
    return { status: response.status, main: $('#main', page) };
  } catch {
    return { status: 0 };
  }
}

const fields = 'input, textarea, select';
const editedForm = 'form[method=post][data-edited]';
// A refresh skips any form that is being edited, so that its hidden revision still matches the values that the user saw.
// It also keeps the _once nonce, so that a second click after a refresh does not repeat the action.
const untouched = `[name=_once], [data-keep], [data-edited], form:has(:is(${fields}):focus)`;
const userAttributes = ['open', 'tabindex'];

// keyOf returns the key by which old and new DOM nodes are matched. It reads attributes rather than properties such as
// id and action, because form fields with those names shadow the properties.
function keyOf(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const name = ['data-key', 'id', 'action', 'name'].map((a) => node.getAttribute(a)).find(Boolean);
  const heading = () => $(':scope > :is(summary, h2, figcaption)', node)?.textContent.replace(/[\d,.]/g, '');
  return `${node.nodeName} ${name ?? heading() ?? node.classList[0]}`;
}

// morph updates node in place to match next, reusing as many of its descendants as possible.
function morph(node, next) {
  if (!(node instanceof Element)) {
    if (node.data !== next.data) node.data = next.data;
  } else if (!node.matches(untouched) && !node.isEqualNode(next)) {
    for (const name of new Set([...node.getAttributeNames(), ...next.getAttributeNames()])) {
      const value = next.getAttribute(name);
      if (userAttributes.includes(name) || value === node.getAttribute(name)) continue;
      if (value === null) node.removeAttribute(name);
      else node.setAttribute(name, value);
    }
    morphChildren(node, next);
  }
}

function morphChildren(parent, next) {
  const unused = Map.groupBy(parent.childNodes, keyOf);
  const children = [...next.childNodes].map((wanted) => {
    const node = unused.get(keyOf(wanted))?.shift();
    if (node) morph(node, wanted);
    return node ?? wanted;
  });
  for (const node of [...unused.values()].flat()) {
    if (!node.matches?.(`${editedForm}, :has(${editedForm})`)) parent.removeChild(node);
  }
  let place = parent.firstChild;
  for (const node of children) {
    // Moving a node would blur it, so the focused node stays in place and its siblings move around it.
    if (node === place || node.contains(document.activeElement)) place = node.nextSibling;
    else parent.insertBefore(node, place);
  }
}

// reachTables makes wide tables without links focusable, so that they can be scrolled with the keyboard.
function reachTables() {
  for (const box of $$('.scroll:not(:has(a, button))')) box.tabIndex = 0;
}

// askForLogin reloads the page after the login has ended, so that the server can redirect to the login form. If a reload
// would discard unsaved input or a newly created secret, it shows a notice instead.
function askForLogin() {
  if ($(`${editedForm}, .secret`)) $('#ended').hidden = false;
  else location.replace(location.pathname + location.search);
}

function startLive() {
  const main = $('#main');
  const button = $('#live-switch');
  const oldest = 30000; // maximum page age in ms: relative times go stale even if the data does not change
  let shown = Number(main.dataset.version);
  let loadedAt = Date.now();
  let submittedAt = 0;
  let loading = false;
  let failed = false;

  const showState = (offline) => {
    const pause = main.dataset.pause / 1000;
    button.hidden = !main.dataset.live;
    $('#offline').hidden = !(offline || failed) || button.hidden || !$('#ended').hidden;
    if (sessionStorage.paused) [button.textContent, button.className] = ['Paused', ''];
    else if (offline || failed) [button.textContent, button.className] = ['Offline', 'bad'];
    else [button.textContent, button.className] = [pause ? `Every ${pause} s` : 'Live', 'ok'];
  };
  const refresh = async (version) => {
    loading = true;
    const next = await load(location.href);
    [loading, loadedAt, failed] = [false, Date.now(), !next.main];
    if (next.status === 401) return askForLogin();
    if (failed || sessionStorage.paused) return;
    // After a temporary error, the previous data stays below the message.
    if (next.status >= 429) return morph($('#problems'), $('#problems', next.main));
    shown = version;
    morph(main, next.main);
    reachTables();
  };
  subscribe(async (event) => {
    if (Date.now() - submittedAt < 2000) return; // do not disturb a form being submitted, such as the logout
    if (event.ended || (event.denied && (await load('search')).status === 401)) return askForLogin();
    if (event.numbers) $('#ended').hidden = true;
    showState(!event.numbers);
    const version = event[main.dataset.live];
    const age = Date.now() - loadedAt;
    if (version === undefined || loading || document.hidden || sessionStorage.paused) return;
    if (age >= main.dataset.pause && (version !== shown || age > oldest)) refresh(version);
  });
  button.addEventListener('click', () => {
    sessionStorage.paused = sessionStorage.paused ? '' : 'yes';
    showState();
  });
  document.addEventListener('submit', (event) => {
    if (event.target.matches('[method=post]')) submittedAt = Date.now();
  });
  main.addEventListener('input', (event) => event.target.form?.setAttribute('data-edited', ''));
  showState();
}

// Search and keyboard shortcuts

// step moves the focus to the next (by = 1) or previous (by = -1) item.
function step(items, by) {
  const at = items.findIndex((item) => item.contains(document.activeElement));
  const item = items[Math.max(at + by, 0)];
  if (item?.matches('tr')) item.tabIndex = -1;
  item?.focus();
}

function startSearch() {
  const palette = $('#palette');
  const input = $('input', palette);
  let timer;
  let answered;
  const search = async () => {
    const q = input.value;
    const { main } = await load(`search?${new URLSearchParams({ q })}`);
    if (q !== input.value || (q === answered && document.activeElement !== input)) return;
    answered = q;
    $('div', palette).replaceChildren(...(main ? $$('.notice, .hits', main) : ['The node does not respond.']));
    $('[role=status]', palette).textContent = `${$$('a', palette).length} found`;
  };
  input.addEventListener('focus', search, { once: true });
  input.addEventListener('input', () => {
    clearTimeout(timer);
    timer = setTimeout(search, 250);
  });
  palette.addEventListener('submit', async (event) => {
    event.preventDefault();
    clearTimeout(timer);
    if (answered !== input.value) await search();
    if (answered === input.value) $('a', palette)?.click();
  });
  palette.addEventListener('keydown', (event) => {
    const by = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!by) return;
    event.preventDefault();
    step($$('input, a', palette), by);
  });
}

// answerAsYouType submits a form in the background on every input, and updates the element named by data-as-you-type.
function answerAsYouType(form) {
  const selector = `#${form.dataset.asYouType}`;
  const url = () => `${form.getAttribute('action')}?${new URLSearchParams(new FormData(form))}`;
  form.addEventListener('input', async () => {
    const asked = url();
    const { main } = await load(asked);
    const answer = main && $(selector, main);
    if (asked === url()) $(selector).replaceChildren(...(answer?.childNodes ?? ['The node does not respond.']));
    reachTables();
  });
}

function openDialog(id) {
  $('dialog[open]')?.close();
  $(`#${id}`).showModal();
  document.activeElement.select?.();
}

function startKeys() {
  const rows = () => $$('main tbody tr').filter((row) => row.checkVisibility());
  const keys = {
    j: () => step(rows(), 1),
    k: () => step(rows(), -1),
    '?': () => openDialog('shortcuts'),
    '/': () => {
      const filter = $('.filter input:not([type=hidden])');
      if (filter) filter.focus();
      else openDialog('palette');
    },
  };
  const commandOf = ({ key, target, ctrlKey, metaKey, altKey }) => {
    if (ctrlKey || metaKey || altKey) return key === 'k' && !altKey && (() => openDialog('palette'));
    if (key === 'Enter' && target.matches('tr')) return () => $('a', target)?.click();
    return !localStorage.noKeys && !target.closest(`${fields}, dialog`) && keys[key];
  };
  document.addEventListener('keydown', (event) => {
    const command = commandOf(event);
    if (!command) return;
    event.preventDefault();
    command();
  });
  const enabled = $('#shortcuts input');
  enabled.checked = !localStorage.noKeys;
  enabled.addEventListener('change', () => (localStorage.noKeys = enabled.checked ? '' : 'yes'));
  for (const opener of $$('[data-opens]')) {
    opener.hidden = false;
    opener.addEventListener('click', (event) => {
      event.preventDefault();
      openDialog(opener.dataset.opens);
    });
  }
}

// copy puts the text of the element before button on the clipboard. If the browser forbids that, it selects the text.
async function copy(button) {
  const code = button.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    button.textContent = 'Copied';
    await sleep(1500);
    button.textContent = 'Copy';
  } catch {
    getSelection().selectAllChildren(code);
  }
}

function startPage() {
  document.addEventListener('click', ({ target }) => target.matches('[data-copy]') && copy(target));
  document.addEventListener('mouseover', ({ target }) => {
    if (target.matches('time') && !target.title.includes('\n')) target.title += `\n${new Date(target.dateTime).toLocaleString()} local`;
  });
  // Screen readers do not announce a message that is there when the page loads.
  if ($('#outcome > *') && !$('[autofocus]')) $('#outcome').focus();
  reachTables();
  if ($('body.bare')) return;
  startLive();
  startSearch();
  startKeys();
  $$('form[data-as-you-type]').forEach(answerAsYouType);
}

if (globalThis.document) {
  startPage();
} else {
  const tabs = new BroadcastChannel(import.meta.url);
  listen((event) => tabs.postMessage(event));
}
