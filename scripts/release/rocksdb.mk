# Builds librocksdb.a, including Snappy, in the current directory.
# Usage: make -f rocksdb.mk SOURCE=DIRECTORY CXX=COMPILER AR=ARCHIVER
# SOURCE is an unpacked librocksdb-sys crate, which has the sources of both libraries.
#
# Most of the time of RocksDB's own build goes into compiling the same headers for each of 350 files. Like RocksDB's
# `unity.a` target, this build includes many files in each translation unit.

UNITS := 1 2 3 4 5 6

# There is no -march option, so the library runs on every CPU of its architecture. Snappy is the only compression that
# stores use.
CXXFLAGS := -std=c++20 -O2 -fPIE -w -fno-builtin-memcmp -fstack-protector-strong \
  -ffunction-sections -fdata-sections -ffile-prefix-map=$(SOURCE)/=
CPPFLAGS := -I$(SOURCE) -I$(SOURCE)/rocksdb -I$(SOURCE)/rocksdb/include -I$(SOURCE)/snappy \
  -I$(SOURCE)/rocksdb/third-party/gtest-1.8.1/fused-src \
  -DNDEBUG -DSNAPPY -DNPERF_CONTEXT -DNIOSTATS_CONTEXT -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION \
  -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT \
  -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
SNAPPY_FLAGS := -DHAVE_BUILTIN_EXPECT -DHAVE_BUILTIN_CTZ -DHAVE_ATTRIBUTE_ALWAYS_INLINE

librocksdb.a: $(UNITS:%=unit-%.o) build_version.o snappy.o snappy-sinksource.o
	$(AR) rcsD $@ $^

unit-%.cc:
	split --number=l/$*/$(words $(UNITS)) $(SOURCE)/rocksdb_lib_sources.txt \
	  | sed -e '/build_version/d' -e 's/.\+/#include "&"/' > $@

# The units include these patched copies, because they are in the units' own directory.
PATCHED := db/version_edit.cc util/crc32c.cc
PATCHES := $(dir $(lastword $(MAKEFILE_LIST)))
$(UNITS:%=unit-%.o): | $(PATCHED)
db/version_edit.cc: $(PATCHES)rocksdb-manifest.patch
util/crc32c.cc: $(PATCHES)rocksdb-crc32c.patch
$(PATCHED):
	mkdir -p $(@D)
	patch --quiet -o $@ $(SOURCE)/rocksdb/$@ $<

build_version.o: $(SOURCE)/build_version.cc
	$(COMPILE.cc) -o $@ $<

snappy.o snappy-sinksource.o: %.o: $(SOURCE)/snappy/%.cc
	$(COMPILE.cc) $(SNAPPY_FLAGS) -o $@ $<

.DELETE_ON_ERROR:
