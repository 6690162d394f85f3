# Builds librdkafka's test-runner in its folder `tests`, without optimisation. TESTS names the objects of the tests and
# LIBRARY the built C library.

VPATH = ../src
FEATURES = WITH_SOCKEM WITH_SSL WITH_ZLIB WITH_ZSTD WITH_SNAPPY WITH_RAPIDJSON HAVE_STRNDUP HAVE_STRERROR_R HAVE_STRCASESTR
CPPFLAGS = -w -I../src -I../src-cpp
OBJECTS = $(TESTS) test.o rusage.o testcpp.o sockem.o sockem_ctrl.o tinycthread.o tinycthread_extra.o rdlist.o binding.o

# The choice of tests changes from run to run.
.PHONY: test-runner
test-runner: $(OBJECTS)
	$(CXX) -o $@ -rdynamic $^ $(LIBRARY) -Wl,-rpath,$(dir $(LIBRARY)) -lpthread -ldl -lm

$(OBJECTS): | ../config.h
../config.h:
	printf '#define %s 1\n' $(FEATURES) > $@

# The runner passes over a test whose function is not linked.
test.o: test.c
	$(COMPILE.c) -o strong.o $<
	objcopy --wildcard --weaken-symbol='main_*' strong.o $@

# As one file, the C++ binding parses its headers once.
binding.o:
	printf '#include "%s"\n' ../src-cpp/*.cpp | $(COMPILE.cpp) -x c++ -o $@ -
