// Uploads a file with tus-js-client, and prints its id. Arguments: endpoint, path, sha256, number of parallel parts.
const fs = require('node:fs')
const tus = require('tus-js-client')

const [endpoint, path, sha256, parts] = process.argv.slice(2)
let id
new tus.Upload(fs.readFileSync(path), {
  endpoint,
  metadata: { filename: 'data.bin', sha256 },
  parallelUploads: Number(parts),
  retryDelays: [0, 500, 1000, 2000, 4000, 8000, 16000],
  onAfterResponse: (_, response) => { id = response.getHeader('Holdfast-File-Id') ?? id },
  onSuccess: () => console.log(id),
  onError: (error) => {
    console.log(error.message)
    process.exit(1)
  },
}).start()
