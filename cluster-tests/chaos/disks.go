package chaos

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// diskBytes is the size of a node's own file system. The image is a sparse file, so most of it takes no space.
const diskBytes = 768 << 20

// checkDiskSupport returns an error if this machine cannot give each node its own file system.
func checkDiskSupport() error {
	if os.Geteuid() != 0 {
		return errors.New("a file system for each node needs root")
	}

	for _, program := range []string{"mkfs.ext4", "mount", "umount", "fsfreeze"} {
		if _, err := exec.LookPath(program); err != nil {
			return fmt.Errorf("a file system for each node needs the command %s", program)
		}
	}

	dir, err := os.MkdirTemp("", "holdfast-chaos-disk-*")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()

	d, err := newDisk(dir) // the kernel may have no loop devices
	if err != nil {
		return err
	}
	return d.close()
}

// disk is a small ext4 file system on a loop device. It can be filled and frozen.
type disk struct {
	image, dir string
	frozen     bool
}

// newDisk mounts a new file system below dir.
func newDisk(dir string) (*disk, error) {
	d := &disk{image: filepath.Join(dir, "disk.img"), dir: filepath.Join(dir, "disk")}
	if err := os.MkdirAll(d.dir, 0o700); err != nil {
		return nil, err
	}

	f, err := os.Create(d.image)
	if err != nil {
		return nil, err
	}

	if err := errors.Join(f.Truncate(diskBytes), f.Close()); err != nil {
		return nil, err
	}
	if err := shell("mkfs.ext4", "-q", "-F", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=1", d.image); err != nil {
		return nil, err
	}
	return d, shell("mount", "-o", "loop", d.image, d.dir)
}

// ballast returns the path of the file that fill creates.
func (d *disk) ballast() string { return filepath.Join(d.dir, "ballast") }

// fill uses up all free space.
func (d *disk) fill() error {
	f, err := os.Create(d.ballast())
	if err != nil {
		return err
	}
	defer f.Close()

	block := make([]byte, 1<<20)
	for size := len(block); size >= 4096; {
		if _, err := f.Write(block[:size]); err != nil {
			size /= 2
		}
	}
	return nil // write errors are expected: they mean that the disk is full
}

// free undoes fill.
func (d *disk) free() error { return os.Remove(d.ballast()) }

// freeze blocks all writes until thaw is called.
func (d *disk) freeze() error {
	d.frozen = true
	return shell("fsfreeze", "--freeze", d.dir)
}

func (d *disk) thaw() error {
	if !d.frozen {
		return nil
	}
	d.frozen = false
	return shell("fsfreeze", "--unfreeze", d.dir)
}

// cutPower simulates a power cut. Unsynced writes are lost, and later writes fail until powerOn is called.
func (d *disk) cutPower() error {
	const shutdown, withoutFlush = 0x8004587d, 2 // EXT4_IOC_SHUTDOWN and EXT4_GOING_FLAGS_NOLOGFLUSH
	root, err := os.Open(d.dir)
	if err != nil {
		return err
	}
	return errors.Join(unix.IoctlSetPointerInt(int(root.Fd()), shutdown, withoutFlush), root.Close())
}

// powerOn mounts the file system again. No process may have its files open.
func (d *disk) powerOn() error {
	return errors.Join(shell("umount", d.dir), shell("mount", "-o", "loop", d.image, d.dir))
}

func (d *disk) close() error {
	return errors.Join(d.thaw(), shell("umount", d.dir), os.Remove(d.image))
}
