// The inbox talks to Holdfast directly, with tickets from the shop. Every tab reloads the list whenever the stream reports a change, so
// reading an item in one tab updates all others.
const section = document.querySelector('#inbox');
const onlyUnread = section.querySelector('input');
const retryMillis = 2000;
let access; // the response of /inbox/tickets
let latestLoad = 0;

// renewTickets returns false if the user has logged out.
async function renewTickets() {
  const response = await fetch('/inbox/tickets', {method: 'POST'}).catch(() => null);
  if (response?.status === 401) return false;
  if (!response?.ok) return pause().then(renewTickets);

  access = await response.json();
  return true;
}

function pause() {
  return new Promise(resolve => setTimeout(resolve, retryMillis));
}

async function call(method, path, body) {
  // With keepalive, the request survives when a click on a link leaves the page.
  const send = () => fetch(access.url + path, {method, headers: {Authorization: `Bearer ${access.ticket}`}, body: JSON.stringify(body), keepalive: true});

  let response = await send();
  if (response.status === 401 && await renewTickets()) response = await send(); // the ticket has expired
  if (!response.ok) throw new Error(`${method} ${path}: status ${response.status}`);
  return response.json();
}

async function load() {
  const thisLoad = ++latestLoad;
  const inbox = await call('GET', `?page_size=20&unread=${onlyUnread.checked}`);
  if (thisLoad !== latestLoad) return; // responses can arrive out of order

  section.querySelector('output').textContent = `${inbox.unread} unread`;
  section.querySelector('ul').replaceChildren(...inbox.items.map(render));
  document.title = inbox.unread ? `(${inbox.unread}) Shop` : 'Shop';
}

function render(item) {
  const row = section.querySelector('template').content.firstElementChild.cloneNode(true);
  row.classList.toggle('unread', !item.read);
  row.querySelector('a').textContent = item.title;
  if (item.link) row.querySelector('a').href = item.link;

  for (const control of row.querySelectorAll('[data-action]')) {
    control.onclick = () => call('POST', `/${control.dataset.action}`, {ids: [item.id]});
  }
  return row;
}

// listen calls onChange for every change of the inbox, until the user logs out.
async function listen(onChange) {
  do {
    // URLs end up in logs, so the stream gets the read-only ticket. The browser reconnects by itself until that ticket expires.
    const stream = new EventSource(`${access.url}/stream?ticket=${access.read_only_ticket}`);
    stream.addEventListener('changed', onChange);
    await new Promise(resolve => stream.onerror = () => stream.readyState === EventSource.CLOSED && resolve());
    await pause();
  } while (await renewTickets());
}

if (await renewTickets()) {
  onlyUnread.onchange = load;
  const otherTabs = new BroadcastChannel(access.url);
  otherTabs.onmessage = load;
  load();

  // Over HTTP/1.1, a browser opens at most six connections to a host, so a stream in each of six tabs would block all other requests.
  // Only the tab that holds the lock listens, and tells the others. Locks require HTTPS or localhost.
  const lead = () => listen(() => {
    otherTabs.postMessage('changed');
    load();
  });
  if (navigator.locks) navigator.locks.request(access.url, lead);
  else lead();
}
