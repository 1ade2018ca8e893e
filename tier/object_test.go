package tier

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"math/rand/v2"
	"os"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"
	"pgregory.net/rapid"

	"firn.io/firn/internal/block"
)

// someChunk returns a random chunk with a few cells. Each cell has none, some or all of its blocks,
// written by one or several commands. The data may compress or not.
func someChunk(r *rand.Rand) *block.ColdChunk {
	c := &block.ColdChunk{Cluster: block.ClusterID(randomUUID(r)), Volume: block.VolumeID(randomUUID(r)),
		Chunk: block.Chunk(r.Uint32()), Version: block.Version(r.Uint64())}
	for len(c.Runs) == 0 {
		first := r.IntN(block.BlocksPerChunk)
		share, end := r.Float64(), min(block.BlocksPerChunk, first+1+r.IntN(80))
		for at := first; at < end; {
			n := min(end-at, 1+r.IntN(block.MaxExtentBlocks-at%block.MaxExtentBlocks))
			if r.Float64() < share {
				c.Runs = append(c.Runs, block.ColdRun{Block: block.Index(at), Count: uint8(n),
					Generation: block.Generation(r.Uint32()), Written: block.Version(r.Uint64())})
				c.Data = append(c.Data, someBlocks(r, n)...)
			}
			at += n
		}
	}
	c.CRCs = block.AppendCRCs(nil, c.Data)
	return c
}

func someBlocks(r *rand.Rand, n int) []byte {
	p := make([]byte, n*block.Size)
	random := p
	if r.IntN(2) == 0 {
		random = p[:r.IntN(len(p))] // the rest is zeros
	}
	var seed [32]byte
	binary.LittleEndian.PutUint64(seed[:], r.Uint64())
	rand.NewChaCha8(seed).Read(random)
	return p
}

func randomUUID(r *rand.Rand) (u [16]byte) {
	binary.LittleEndian.PutUint64(u[:], r.Uint64())
	binary.LittleEndian.PutUint64(u[8:], r.Uint64())
	return block.MarkUUID(u)
}

func seeded(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 1)) }

func wantKind(t testing.TB, err error, k block.Kind, text string) {
	t.Helper()
	if err == nil || block.KindOf(err) != k || !strings.Contains(err.Error(), text) {
		t.Fatalf("error %v, want one of kind %q with %q", err, k, text)
	}
}

func TestObjectsHoldWhatWasPut(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := someChunk(seeded(rapid.Uint64().Draw(t, "seed")))
		p, frames, err := Encode(c)
		if err != nil {
			t.Fatal(err)
		}
		o, err := Decode(p)
		if err != nil {
			t.Fatal(err)
		}
		if !reflect.DeepEqual(&o.ColdChunk, c) || !reflect.DeepEqual(o.Frames, frames) {
			t.Fatalf("got %+v with frames %v, want %+v with %v", o.ColdChunk.Runs, o.Frames, c.Runs, frames)
		}
		if again, _, _ := Encode(c); !bytes.Equal(again, p) {
			t.Fatal("the same chunk gave two objects")
		}
		// Any damage must be detected.
		at := rapid.IntRange(0, len(p)-1).Draw(t, "at")
		p[at] ^= 1 << rapid.IntRange(0, 7).Draw(t, "bit")
		if _, err := Decode(p); err == nil {
			t.Fatalf("byte %d was changed, and nobody saw it", at)
		}
		if _, err := Decode(p[:at]); err == nil {
			t.Fatalf("the object was cut to %d bytes, and nobody saw it", at)
		}
	})
}

func TestCompressionPays(t *testing.T) {
	r := seeded(1)
	random := make([]byte, cellBytes)
	rand.NewChaCha8([32]byte{}).Read(random)
	almost := slices.Clone(random)
	clear(almost[cellBytes*95/100:])
	for _, c := range []struct {
		data  []byte
		codec uint8
		most  int
	}{
		{bytes.Repeat([]byte("firn "), cellBytes/5+1)[:cellBytes], codecZstd, 1000},
		{random, codecRaw, maxFrameBytes},
		{almost, codecRaw, maxFrameBytes},
	} {
		p, codec := appendFrame(nil, block.ColdCell{Cell: r.IntN(cellsPerChunk), Count: block.MaxExtentBlocks}, c.data)
		if codec != c.codec || len(p) > c.most {
			t.Errorf("codec %d and %d bytes, want %d and at most %d", codec, len(p), c.codec, c.most)
		}
	}
}

func TestOnlyWholeChunksAreStored(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(*block.ColdChunk)
		kind   block.Kind
	}{
		{"no blocks", func(c *block.ColdChunk) { c.Runs, c.CRCs, c.Data = nil, nil, nil }, block.Invalid},
		{"a rotten block", func(c *block.ColdChunk) { c.Data[len(c.Data)-1] ^= 1 }, block.Corrupt},
		{"a block without a checksum", func(c *block.ColdChunk) { c.CRCs = c.CRCs[1:] }, block.Invalid},
		{"a byte too many", func(c *block.ColdChunk) { c.Data = append(c.Data, 0) }, block.Invalid},
		{"an empty run", func(c *block.ColdChunk) { c.Runs[0].Count = 0 }, block.Invalid},
		{"a run twice", func(c *block.ColdChunk) { c.Runs[1] = c.Runs[0] }, block.Invalid},
		{"a run in two cells", func(c *block.ColdChunk) { c.Runs[0].Block = 15 }, block.Invalid},
		{"a run behind the chunk", func(c *block.ColdChunk) { c.Runs[1].Block = block.BlocksPerChunk }, block.Invalid},
	} {
		data := someBlocks(seeded(2), 4)
		chunk := &block.ColdChunk{Runs: []block.ColdRun{{Block: 0, Count: 2}, {Block: 40, Count: 2}},
			CRCs: block.AppendCRCs(nil, data), Data: data}
		if _, _, err := Encode(chunk); err != nil {
			t.Fatal(err)
		}
		c.change(chunk)
		if _, _, err := Encode(chunk); err == nil || block.KindOf(err) != c.kind {
			t.Errorf("%s: %v, want kind %q", c.name, err, c.kind)
		}
	}
}

// TestVersion1 reads an object that the first build with this format wrote. The file must never be
// generated again.
func TestVersion1(t *testing.T) {
	p, err := os.ReadFile("testdata/version1.object")
	if err != nil {
		t.Fatal(err)
	}
	o, err := Decode(p)
	if err != nil {
		t.Fatal(err)
	}
	want := version1Chunk()
	if !reflect.DeepEqual(&o.ColdChunk, want) {
		t.Errorf("got %v %v %v, want %v %v %v", o.Volume, o.Runs, o.CRCs, want.Volume, want.Runs, want.CRCs)
	}
	frames := []block.ColdFrame{{Offset: 8, Stored: 4104, Codec: 0},
		{Offset: 4112, Stored: uint32(len(p)) - 4112 - 72 - 32 - 32 - 32, Codec: 1}}
	if !reflect.DeepEqual(o.Frames, frames) {
		t.Errorf("frames %v, want %v", o.Frames, frames)
	}
	if got := hex.EncodeToString(p[:8]); got != "46524e4f01000000" {
		t.Errorf("it begins with %s", got)
	}
}

// version1Chunk returns a chunk with one block that does not compress, and seven that do.
func version1Chunk() *block.ColdChunk {
	c := &block.ColdChunk{Chunk: 7, Version: block.MakeVersion(1, 99)}
	for i := range 16 {
		c.Cluster[i], c.Volume[i] = byte(i), byte(0xf0+i)
	}
	c.Runs = []block.ColdRun{{Block: 15, Count: 1, Generation: 2, Written: block.MakeVersion(1, 98)},
		{Block: 17, Count: 7, Generation: 3, Written: block.MakeVersion(0, 5)}}
	c.Data = make([]byte, 8*block.Size)
	x := uint32(1)
	for i := range block.Size {
		x = x*1664525 + 1013904223
		c.Data[i] = byte(x >> 24)
	}
	for i := block.Size; i < len(c.Data); i++ {
		c.Data[i] = byte(i / 512)
	}
	c.CRCs = block.AppendCRCs(nil, c.Data)
	return c
}

// fixChecksums corrects the checksums of a modified object, as far as its lengths allow. So the checks
// after the checksums are tested too.
func fixChecksums(p []byte) {
	le := binary.LittleEndian
	if len(p) < headBytes+tailBytes {
		return
	}
	tail := p[len(p)-tailBytes:]
	le.PutUint32(tail[56:], uint32(len(p)))
	frames := int(le.Uint32(tail[52:]) % (cellsPerChunk + 1))
	if infos := len(p) - tailBytes - frames*frameInfoBytes; infos > 0 {
		for i := range frames {
			info := p[infos+i*frameInfoBytes:]
			if from, to := uint64(le.Uint32(info)), uint64(le.Uint32(info))+
				uint64(le.Uint32(info[4:])); to <= uint64(infos) && from+frameHeadBytes <= to {
				le.PutUint32(p[from:], block.CRC(p[from+4:to]))
			}
		}
	}
	size := uint64(le.Uint32(tail[44:]))*runBytes + uint64(le.Uint32(tail[48:]))*4 +
		uint64(le.Uint32(tail[52:]))*frameInfoBytes + tailBytes
	if size <= uint64(len(p)) {
		le.PutUint32(tail[tailBytes-4:], block.CRC(p[uint64(len(p))-size:len(p)-4]))
	}
}

// smallObjects returns objects that hold only zeros. They are so short that random changes hit the
// fields that matter.
func smallObjects(t testing.TB) (objects [][]byte) {
	zeros := make([]byte, 3*block.Size)
	for _, runs := range [][]block.ColdRun{{{Block: 5, Count: 3}},
		{{Block: 15, Count: 1}, {Block: 16, Count: 1}, {Block: 1023, Count: 1}}} {
		p, _, err := Encode(&block.ColdChunk{Runs: runs, CRCs: block.AppendCRCs(nil, zeros), Data: zeros})
		if err != nil {
			t.Fatal(err)
		}
		objects = append(objects, p)
	}
	return objects
}

// checkDamaged decodes arbitrary bytes, first with their own checksums, then with correct ones. It
// reports whether the latter were accepted. If so, the result must survive being encoded again.
func checkDamaged(t testing.TB, p []byte) bool {
	Decode(p)
	fixChecksums(p)
	o, err := Decode(p)
	if err != nil {
		return false
	}
	again, _, err := Encode(&o.ColdChunk)
	if err != nil {
		t.Fatalf("it was read, and cannot be written: %v", err)
	}
	if o2, err := Decode(again); err != nil || !reflect.DeepEqual(o2.ColdChunk, o.ColdChunk) {
		t.Fatalf("written again it is another: %v", err)
	}
	return true
}

// TestNoFieldIsTrusted sets each byte of an object to other values, with correct checksums.
func TestNoFieldIsTrusted(t *testing.T) {
	values := []byte{0, 1, 2, 15, 16, 17, 64, 128, 255}
	for _, object := range smallObjects(t) {
		accepted := 0
		for at := range object {
			for _, value := range values {
				p := slices.Clone(object)
				p[at] = value
				if checkDamaged(t, p) {
					accepted++
				}
			}
		}
		// Ids, the chunk, versions and generations may have any value, and seal corrects the
		// checksums.
		if free := 16 + 16 + 8 + 4 + 4 + 12; accepted < free*len(values) || accepted > len(object)*len(values)*3/4 {
			t.Errorf("%d of %d changes were accepted", accepted, len(object)*len(values))
		}
	}
}

func FuzzDecode(f *testing.F) {
	for _, p := range smallObjects(f) {
		f.Add(p)
	}
	f.Fuzz(func(t *testing.T, p []byte) { checkDamaged(t, p) })
}

// TestFramesCannotAskForMemory checks that a compressed stream longer than a cell is refused before
// memory is allocated for it, whether or not it states its length.
func TestFramesCannotAskForMemory(t *testing.T) {
	long, err := zstd.NewWriter(nil, zstd.WithWindowSize(8<<20))
	if err != nil {
		t.Fatal(err)
	}
	stream := &bytes.Buffer{}
	noSize, err := zstd.NewWriter(stream)
	if err != nil {
		t.Fatal(err)
	}
	noSize.Write(make([]byte, 1<<20))
	noSize.Close()
	for name, payload := range map[string][]byte{
		"says its length": long.EncodeAll(make([]byte, 1<<20), nil),
		"a stream":        stream.Bytes(),
		"8 TiB":           {0x28, 0xb5, 0x2f, 0xfd, 0xe0, 0, 0, 0, 0, 0, 8, 0, 0, 1, 0, 0},
	} {
		frame := append([]byte{0, 0, 0, 0, 0, codecZstd, 16, 0}, payload...)
		binary.LittleEndian.PutUint32(frame, block.CRC(frame[4:]))
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := decodeFrame(block.ColdFrame{Offset: headBytes, Stored: uint32(len(frame)), Codec: codecZstd}, frame)
		runtime.ReadMemStats(&after)
		wantKind(t, err, block.Corrupt, "not what was stored")
		if took := after.TotalAlloc - before.TotalAlloc; took > 2<<20 {
			t.Errorf("%s: refused after taking %d bytes of memory", name, took)
		}
	}
}
