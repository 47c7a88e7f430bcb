// Package files uploads, downloads and manages files. Each file belongs to a space, a named container with a quota and other
// settings, comparable to an S3 bucket.
//
//	_, err := c.Files().ConfigureSpace(ctx, "reports", files.SpaceConfig{}, nil)
//	file, err := c.Files().Space("reports").Upload(ctx, content, size, &files.UploadOptions{Name: "march.pdf"})
//	reader, err := c.Files().Open(ctx, file.ID, nil)
//
// # Spaces and ids
//
// A [Space] uploads and lists files. The id of a file is unique in the cluster and does not tell its space, so the calls that take an
// id, such as [Service.Open] and [Service.Delete], are methods of the [Service]. They act on a file in any space that the client has
// access to. If an id comes from a user, check the Space and the Owner of the result of [Service.Get] first.
//
// # Guarantees
//
// The content of a file never changes. After a failure, uploads and downloads resume on another node, and a retried upload creates
// one file. Content is transferred over the nodes' HTTP ports, with the client's credential and TLS settings; see
// client.Config.HTTPURLs.
//
// To give a browser access without an API key, use [Space.SignURLs], [Space.CreateTicket] or [Service.CreateShare].
// For virus scans, thumbnails and
// other processing steps, see [SpaceConfig] and docs/types/files.md.
package files
