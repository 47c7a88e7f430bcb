import { autocomplete } from '@algolia/autocomplete-js';
import '@algolia/autocomplete-theme-classic';

const given = new URLSearchParams(location.hash.slice(1));
const index = `${given.get('base') ?? 'http://127.0.0.1:7480'}/api/v1/suggest/${encodeURIComponent(given.get('index') ?? 'shop')}`;
// Without a ticket, the index must be public, and the page reports nothing.
const auth = given.has('ticket') ? { Authorization: `Bearer ${given.get('ticket')}` } : {};

async function suggest(q) {
  const response = await fetch(`${index}?${new URLSearchParams({ q })}`, { headers: auth });
  return response.ok ? (await response.json()).suggestions.map((one, i) => ({ ...one, position: i + 1 })) : [];
}

async function search(event) {
  if (given.has('ticket')) {
    await fetch(`${index}/events`, {
      method: 'POST',
      headers: { 'Content-Type': 'application/json', ...auth },
      body: JSON.stringify({ events: [event] }),
    });
  }
  document.querySelector('#result').textContent = `You have searched for ${event.text}.`;
}

autocomplete({
  container: '#search',
  placeholder: 'Search',
  openOnFocus: true,
  detachedMediaQuery: 'none',
  onSubmit: ({ state }) => state.query.trim() && search({ type: 'searched', text: state.query }),
  getSources: () => [
    {
      sourceId: 'holdfast',
      getItems: ({ query }) => suggest(query),
      getItemInputValue: ({ item }) => item.text,
      onSelect: ({ item }) => search({ type: 'clicked', text: item.text, position: item.position }),
      templates: { item: ({ item, html }) => html`<div>${item.text} ${item.kind !== 'popular' && html`<small>${item.kind}</small>`}</div>` },
    },
  ],
});
