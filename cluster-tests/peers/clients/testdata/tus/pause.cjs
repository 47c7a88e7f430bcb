// Uploads a file with tus-js-client, pauses and resumes it several times, and prints its id. It fails at the first 409.
// Arguments: endpoint, path, further options as JSON.
const fs = require('node:fs')
const tus = require('tus-js-client')

const [endpoint, path, options] = process.argv.slice(2)
const data = fs.readFileSync(path)
const pauseAt = [0.2, 0.5, 0.9].map((share) => share * data.length)
let id

function fail(message) {
  console.log(message)
  process.exit(1)
}

// A paused request is closed, so its response is never seen here.
const upload = new tus.Upload(data, {
  endpoint,
  ...JSON.parse(options),
  onProgress: (sent) => {
    if (sent >= pauseAt[0] && sent < data.length) {
      pauseAt.shift()
      upload.abort().then(() => upload.start())
    }
  },
  onAfterResponse: (request, response) => {
    if (response.getStatus() === 409) fail(`${request.getMethod()} got 409`)
    id = response.getHeader('Holdfast-File-Id') ?? id
  },
  onSuccess: () => {
    if (pauseAt.length === 3) fail('the upload was never paused')
    console.log(id)
    process.exit(0)
  },
  onError: (error) => fail(error.message),
})
upload.start()
