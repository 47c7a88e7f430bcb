import Uppy from '@uppy/core'
import Tus from '@uppy/tus'

// createUploader returns an Uppy that uploads to a space. base is the URL of a node, or of a balancer in front of all nodes.
// ticket must be a ticket for user. onStored gets the name and the id of each file.
export function createUploader({ base, space, user, ticket, onStored }) {
  const ids = new Map() // by the URL of the upload
  const uppy = new Uppy({ autoProceed: true }).use(Tus, {
    // Uppy remembers upload URLs in localStorage, by file and endpoint. Naming the user in the endpoint and forgetting finished
    // uploads keeps the next user of this browser from resuming someone else's upload.
    endpoint: `${base}/api/v1/spaces/${encodeURIComponent(space)}/uploads?owner=${encodeURIComponent(user)}`,
    removeFingerprintOnSuccess: true,
    headers: { Authorization: `Bearer ${ticket}` },
    retryDelays: [0, 1000, 2000, 5000, 10000, 20000],
    onAfterResponse(request, response) {
      ids.set(response.getHeader('Location') ?? request.getURL(), response.getHeader('Holdfast-File-Id'))
    },
  })
  uppy.on('upload-success', (file, { uploadURL }) => onStored(file.name, ids.get(uploadURL)))
  return uppy
}
