// Sends events with a client for Node.js. Arguments: segment or rudder, the URL of the cluster, the write key, the number of people.
const [name, url, writeKey, people] = process.argv.slice(2)

function open() {
  if (name === 'segment') {
    const { Analytics } = require('@segment/analytics-node')
    const client = new Analytics({ writeKey, host: url, flushAt: 20, maxRetries: 10 })
    return [client, () => client.closeAndFlush({ timeout: 120000 })]
  }
  const Analytics = require('@rudderstack/rudder-sdk-node')
  const client = new Analytics(writeKey, { dataPlaneUrl: url, flushAt: 20, retryCount: 10 })
  // A call of flush sends only one batch.
  return [client, async () => { while (client.queue.length > 0) await client.flush() }]
}

async function main() {
  const [client, flush] = open()
  for (let i = 0; i < Number(people); i++) {
    const anonymousId = `device-${i}`
    const userId = `user-${i}`
    client.page({ anonymousId, name: 'Home', properties: { path: '/' } })
    client.identify({ anonymousId, userId, traits: { plan: 'pro' } })
    client.track({ userId, event: 'Paid', properties: { total: 2 } })
    await new Promise((resolve) => setTimeout(resolve, 10))
  }
  await flush()
}

main()
