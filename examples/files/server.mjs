// The application's backend. It decides who the user is, and gives the page a ticket for uploads and read-only URLs for downloads.
import { readFile } from 'node:fs/promises'
import { createServer } from 'node:http'

const base = process.env.HOLDFAST_URL ?? 'http://127.0.0.1:7480'
const port = process.env.PORT ?? 8000
const space = 'photos'
// A real application takes the user from its session, and sends an API key to Holdfast.
const user = 'ann'

// call sends a GET request for a path below the space, or a POST request if there is a body.
async function call(path, body) {
  const options = body && { method: 'POST', headers: { 'Content-Type': 'application/json' }, body: JSON.stringify(body) }
  const response = await fetch(`${base}/api/v1/spaces/${space}/${path}`, options)
  if (!response.ok) throw new Error(await response.text())
  return response.json()
}

async function uploadSettings() {
  const { ticket } = await call('tickets', { user_id: user })
  return { base, space, user, ticket }
}

// gallery returns the user's newest files. Two requests sign the URLs for the whole page.
async function gallery() {
  const { files } = await call(`files?owner=${encodeURIComponent(user)}`)
  if (files.length === 0) return []

  const ids = files.map((file) => file.file_id)
  const downloads = await call('signed-urls', { file_ids: ids, disposition: 'attachment' })
  const thumbnails = await call('signed-urls', { file_ids: ids, derived: 'thumbnail.jpg' })
  return files.map((file, i) => ({
    name: file.name,
    state: file.state,
    url: downloads.urls[i],
    thumbnail: file.derived.some((derived) => derived.name === 'thumbnail.jpg') ? thumbnails.urls[i] : null,
  }))
}

const asset = (type, path) => async () => [type, await readFile(new URL(path, import.meta.url))]
const json = (produce) => async () => ['application/json', JSON.stringify(await produce())]
const routes = new Map([
  ['/', asset('text/html', 'index.html')],
  ['/dist/page.js', asset('text/javascript', 'dist/page.js')],
  ['/dist/page.css', asset('text/css', 'dist/page.css')],
  ['/upload-settings', json(uploadSettings)],
  ['/gallery', json(gallery)],
])

createServer(async (request, response) => {
  const route = routes.get(request.url)
  if (!route) return response.writeHead(404).end()

  try {
    const [type, body] = await route()
    response.writeHead(200, { 'Content-Type': type, 'Cache-Control': 'no-store' }).end(body)
  } catch (error) {
    console.error(error)
    response.writeHead(502).end()
  }
}).listen(port, '127.0.0.1')
