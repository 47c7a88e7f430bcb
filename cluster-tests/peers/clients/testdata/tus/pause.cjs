// Uploads a file with tus-js-client, pauses it, resumes it at once, and prints its id. It fails at any error response.
// Arguments: endpoint, path, further options as JSON.
const fs = require('node:fs')
const tus = require('tus-js-client')

const [endpoint, path, json] = process.argv.slice(2)
const options = JSON.parse(json)
const patches = []
let id
let wasPaused = false

function fail(message) {
  console.log(message)
  process.exit(1)
}

const upload = new tus.Upload(fs.readFileSync(path), {
  endpoint,
  ...options,
  // The client would retry the aborted request as well, and then compete with itself.
  retryDelays: null,
  onBeforeRequest: (request) => {
    if (request.getMethod() === 'PATCH') patches.push(request)
  },
  onAfterResponse: (request, response) => {
    if (response.getStatus() >= 400) fail(`${request.getMethod()} got ${response.getStatus()}`)
    id = response.getHeader('Holdfast-File-Id') ?? id
  },
  onSuccess: () => {
    if (!wasPaused) fail('the upload was never paused')
    console.log(id)
    process.exit(0)
  },
  onError: (error) => {
    if (!error.originalRequest?.getUnderlyingObject().aborted) fail(error.message)
  },
})

// Pause once each part has sent more than the socket buffers hold, so that the node is reading its body.
const isBeingRead = (request) => request.getUnderlyingObject()?.socket?.bytesWritten > 7e6
const poll = setInterval(() => {
  if (patches.filter(isBeingRead).length < (options.parallelUploads ?? 1)) return
  clearInterval(poll)
  wasPaused = true
  upload.abort().then(() => upload.start())
}, 1)

upload.start()
