# Builds the native kernels as one Python module. Each kernel is compiled once per instruction set and selected at run
# time. Without a C++20 compiler or the Python headers, ps uses the slower but bitwise identical NumPy kernels.
cmake_minimum_required(VERSION 3.20)
project(paramserver LANGUAGES NONE)

include(CheckLanguage)
check_language(CXX)
if(CMAKE_CXX_COMPILER)
  enable_language(CXX)
  find_package(Python 3.11 COMPONENTS Interpreter Development.Module)
endif()
if(NOT Python_Development.Module_FOUND OR NOT "cxx_std_20" IN_LIST CMAKE_CXX_COMPILE_FEATURES)
  message(WARNING "ps: Skipping native kernels. Install a C++20 compiler and Python headers (g++ python3-dev).")
  return()
endif()
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

execute_process(COMMAND ${Python_EXECUTABLE} -m nanobind --cmake_dir OUTPUT_VARIABLE nanobind_ROOT
                OUTPUT_STRIP_TRAILING_WHITESPACE COMMAND_ERROR_IS_FATAL ANY)
find_package(nanobind CONFIG REQUIRED)

set(CMAKE_CXX_STANDARD 20)
nanobind_add_module(_native NB_STATIC NOMINSIZE native/module.cpp native/bind_elementwise.cpp native/bind_codecs.cpp
                    native/bind_sparse.cpp native/bind_rows.cpp native/indices.cpp native/bind_hadamard.cpp
                    native/rows.cpp native/portable.cpp)
if(TARGET nanobind-static)
  set_target_properties(nanobind-static PROPERTIES UNITY_BUILD ON)  # compiles three times faster
endif()
# Bitwise reproducibility rules out fused multiply-add and reordering. errno and traps would only block vectorization.
target_compile_options(_native PRIVATE -ffp-contract=off -fno-math-errno -fno-trapping-math -Wall -Wextra)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
  target_compile_definitions(_native PRIVATE PS_X86)
  target_sources(_native PRIVATE native/avx2.cpp native/avx512.cpp)
  set_source_files_properties(native/avx2.cpp PROPERTIES COMPILE_OPTIONS "-mavx2;-mfma;-mf16c")
  set_source_files_properties(native/avx512.cpp PROPERTIES COMPILE_OPTIONS
    "-mavx512f;-mavx512bw;-mavx512dq;-mavx512vl;-mfma;-mf16c;-mprefer-vector-width=512")
endif()
install(TARGETS _native LIBRARY DESTINATION ps/kernels)

# The RDMA module is built only if libfabric is installed (Debian: libfabric-dev).
find_path(FABRIC_INCLUDE rdma/fi_rma.h)
find_library(FABRIC_LIBRARY fabric)
if(FABRIC_INCLUDE AND FABRIC_LIBRARY)
  nanobind_add_module(_fabric NB_STATIC native/fabric.cpp)
  target_include_directories(_fabric PRIVATE ${FABRIC_INCLUDE})
  target_compile_options(_fabric PRIVATE -Wall -Wextra)
  target_link_libraries(_fabric PRIVATE ${FABRIC_LIBRARY})
  install(TARGETS _fabric LIBRARY DESTINATION ps/transport)
endif()
