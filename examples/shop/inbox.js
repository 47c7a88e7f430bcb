// The inbox talks to Holdfast directly, with tickets from the shop. Every tab keeps a stream open, and reloads the list whenever the
// stream reports a change, so reading an item in one tab updates all others.
const section = document.querySelector('#inbox');
const onlyUnread = section.querySelector('input');
const retryMillis = 2000;
let access; // the response of /inbox/tickets
let latestLoad = 0;

async function call(method, path, body) {
  const headers = {Authorization: `Bearer ${access.ticket}`};
  // With keepalive, the request survives when a click on a link leaves the page.
  const response = await fetch(access.url + path, {method, headers, body: JSON.stringify(body), keepalive: true});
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

async function connect() {
  const response = await fetch('/inbox/tickets', {method: 'POST'}).catch(() => null);
  if (response?.status === 401) return; // the user has logged out
  if (!response?.ok) return setTimeout(connect, retryMillis);
  access = await response.json();

  // URLs end up in logs, so the stream gets the read-only ticket. The browser reconnects by itself until that ticket expires.
  const stream = new EventSource(`${access.url}/stream?ticket=${access.read_only_ticket}`);
  stream.addEventListener('changed', load);
  stream.onerror = () => {
    if (stream.readyState === EventSource.CLOSED) setTimeout(connect, retryMillis);
  };
}

onlyUnread.onchange = load;
connect();
