package worker

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/holdfastdb/holdfast/client/files"
)

// maxFramePixels bounds the memory that ffmpeg allocates for one frame.
const maxFramePixels = 50_000_000

// demuxerOf returns the ffmpeg demuxer for a content type, or "" if the type is unsupported. The demuxer is chosen explicitly because,
// with format autodetection, a crafted playlist could make ffmpeg read other files and URLs.
func demuxerOf(contentType string) string {
	return map[string]string{
		"video/mp4": "mov", "video/quicktime": "mov", "video/x-m4v": "mov", "video/3gpp": "mov", "video/3gpp2": "mov",
		"video/webm": "matroska", "video/matroska": "matroska", "video/x-matroska": "matroska",
		"video/x-msvideo": "avi", "video/mpeg": "mpeg", "video/ogg": "ogg", "video/x-flv": "flv", "video/x-ms-asf": "asf",
	}[contentType]
}

// convertVideo implements the "video" processing step. It uses ffmpeg to create a poster image and an H.264 MP4.
func convertVideo(ctx context.Context, j *job) (*stepReport, error) {
	demuxer := demuxerOf(j.file.ContentType)
	if demuxer == "" {
		return newReport(files.Skipped, "the worker cannot decode %s", j.file.ContentType), nil
	}

	if report := skipIfMissing("ffprobe", "ffmpeg"); report != nil {
		return report, nil
	}
	if err := j.download(ctx); err != nil {
		return nil, err
	}

	input := []string{"-v", "error", "-protocol_whitelist", "file,pipe", "-max_pixels", strconv.Itoa(maxFramePixels), "-f", demuxer, "-i", inputName}
	metadata, err := j.probe(ctx, input)
	if err != nil {
		return newReport(files.Failed, "%v", err), nil
	}

	// H.264 requires even dimensions. Both outputs drop the metadata, which may include the recording location.
	const scaleFilter = "scale='min(1920,iw)':'min(1920,ih)':force_original_aspect_ratio=decrease:force_divisible_by=2"

	// Use a variable frame rate. With a constant rate, ffmpeg would fill a timestamp gap with an unbounded number of frames.
	common := slices.Concat([]string{"-nostdin"}, input, []string{"-map_metadata", "-1", "-map", "0:v:0", "-vf", scaleFilter, "-fps_mode", "vfr"})
	for _, output := range []struct {
		name    string
		options []string
	}{
		{"poster.jpg", []string{"-frames:v", "1", "-q:v", "3"}},
		{videoName, []string{"-map", "0:a:0?", "-c:v", "libx264", "-preset", "veryfast", "-pix_fmt", "yuv420p", "-c:a", "aac", "-movflags", "+faststart"}},
	} {
		if _, err := j.execute(ctx, 0, "ffmpeg", slices.Concat(common, output.options, []string{derivedPrefix + output.name})...); err != nil {
			return newReport(files.Failed, "%v", err), nil
		}
		if err := j.putDerived(ctx, output.name); err != nil {
			return nil, err
		}
	}

	if metadata["duration"] == "" { // browser recordings have no duration in their header
		converted, _ := j.probe(ctx, []string{"-v", "error", "-f", "mov", "-i", derivedPrefix + videoName}) // on error, the duration is left empty
		metadata["duration"] = converted["duration"]
	}
	return &stepReport{State: files.Done, Metadata: metadata}, nil
}

const videoName = "video.mp4"

// probe runs ffprobe, and returns the video's duration in seconds and its width and height in pixels after rotation.
func (j *job) probe(ctx context.Context, input []string) (map[string]string, error) {
	wanted := []string{"-select_streams", "v:0", "-show_entries", "stream=width,height:stream_side_data=rotation:format=duration", "-of", "json"}
	output, err := j.execute(ctx, maxOutput, "ffprobe", slices.Concat(input, wanted)...)
	if err != nil {
		return nil, err
	}

	var found struct {
		Streams []struct {
			Width, Height int
			SideData      []struct{ Rotation int } `json:"side_data_list"`
		}
		Format struct{ Duration string }
	}
	if err := json.Unmarshal(output, &found); err != nil || len(found.Streams) == 0 {
		return nil, errors.New("the file has no video stream")
	}

	video := found.Streams[0]
	for _, side := range video.SideData {
		if side.Rotation%180 != 0 {
			video.Width, video.Height = video.Height, video.Width
		}
	}
	return map[string]string{"duration": found.Format.Duration, "width": strconv.Itoa(video.Width), "height": strconv.Itoa(video.Height)}, nil
}

// putDerived uploads a file from the job's directory as the derived file with the given name.
func (j *job) putDerived(ctx context.Context, name string) error {
	content, err := os.Open(filepath.Join(j.dir, derivedPrefix+name))
	if err != nil {
		return err
	}
	defer content.Close()

	stat, err := content.Stat()
	if err != nil {
		return err
	}
	return j.files.UploadDerived(ctx, j.file.ID, name, content, stat.Size())
}
