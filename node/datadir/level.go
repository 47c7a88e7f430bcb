package datadir

const (
	// firstKeptLevel is the first feature level whose programs check identity.Level.
	firstKeptLevel = 4
	// newerMark follows the format of the Raft logs in the identity file. It stops programs below firstKeptLevel: they
	// refuse a format that they do not know, and print it. It is stored, so it never changes.
	newerMark = " (upgraded: needs a newer version of Holdfast)"
)

// KeepLevel records that the cluster has reached a feature level, so that older programs refuse the data directory.
// Until then, the directory has nothing that the oldest member could not read, and the node can go back to its version.
func (d *Dir) KeepLevel(level int) error {
	if level < firstKeptLevel || level <= d.identity.Load().Level {
		return nil
	}
	if err := d.change(func(id *identity) { id.Level = level }); err != nil {
		return err
	}
	d.options.Logger.Info("the cluster has reached a feature level; older versions can no longer use this data", "feature_level", level)
	return nil
}
