import Uppy from '@uppy/core'
import Tus from '@uppy/tus'

// createUploader returns an Uppy that uploads to a space. base is the URL of a node, or of a balancer in front of all nodes.
// onStored gets the name and the id of each file.
export function createUploader({ base, space, ticket, onStored }) {
  const ids = new Map() // by the URL of the upload
  const uppy = new Uppy({ autoProceed: true }).use(Tus, {
    endpoint: `${base}/api/v1/spaces/${encodeURIComponent(space)}/uploads`,
    headers: { Authorization: `Bearer ${ticket}` },
    retryDelays: [0, 1000, 2000, 5000, 10000, 20000],
    onAfterResponse(request, response) {
      ids.set(response.getHeader('Location') ?? request.getURL(), response.getHeader('Holdfast-File-Id'))
    },
  })
  uppy.on('upload-success', (file, { uploadURL }) => onStored(file.name, ids.get(uploadURL)))
  return uppy
}
