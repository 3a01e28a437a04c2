// franz-go 1.21.4 to 1.22.0 sends acknowledgments on another connection than fetches.
module quorate/franz-go-worker

go 1.27.0

require github.com/twmb/franz-go v1.21.4

require (
	github.com/klauspost/compress v1.18.6 // indirect
	github.com/pierrec/lz4/v4 v4.1.26 // indirect
	github.com/twmb/franz-go/pkg/kmsg v1.13.1 // indirect
)
