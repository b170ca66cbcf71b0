"""Files of the operating system.

files       reading, writing and syncing them
direct_io   writing past their page cache
portable    fallbacks for systems other than Linux
kernel_sync syncing them without a thread
"""
